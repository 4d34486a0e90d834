//! How fast a connection and the devices on it send and get.
//!
//! The connection of one device is read and written no faster than its rate allows, as if its line were slow. An uplink
//! carries many, which share its rate: whoever sends more than their part while it is short has their messages wait, so that
//! those of others go on.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures_util::future::BoxFuture;
use heliograph_cluster_api::{Accepted, NewMessage, RelayError, Session, model::DeviceId};
use heliograph_server::{Problem, TrafficDirection};
use tokio::time::Instant;

use super::DeviceConnection;
use crate::{bandwidth::device_rate, codes, gateway::Gateway, socket::attached::SendLock};

/// Messages of one device on an uplink that may wait for its rate; a further one is refused, since all that are under way
/// have room together.
const MAX_THROTTLED_MESSAGES: usize = 16;

/// A message that goes once its sender's rate allows it.
pub(super) struct ThrottledSend {
    pub(super) gateway: Arc<Gateway>,
    pub(super) send_lock: SendLock,
    pub(super) rate: u64,
}

impl DeviceConnection {
    /// See [`Protocol::read_allowance`](heliograph_websocket::Protocol::read_allowance).
    pub(crate) fn available_bandwidth(
        &self,
        direction: TrafficDirection,
    ) -> Result<usize, Instant> {
        if !self.gateway.bandwidth.is_enabled() {
            return Ok(usize::MAX);
        }
        let (policy, now) = (self.gateway.relay.client_policy(), Instant::now());
        let link_allowance =
            self.link_buckets[direction as usize].available(policy.link_rate, now)?;
        let device_allowance = match &self.attached_devices {
            // Whoever speaks pays for it.
            Some(_) => usize::MAX,
            None => {
                let device = &self.principal.device;
                let rate = device_rate(&*self.gateway.relay, device, &policy);
                self.gateway.bandwidth.limiter.available(device, direction, rate, now)?
            }
        };
        Ok(link_allowance.min(device_allowance))
    }

    /// So many bytes were read or written.
    pub(crate) fn consume_bandwidth(&mut self, direction: TrafficDirection, bytes: usize) {
        if !self.gateway.bandwidth.is_enabled() {
            return;
        }
        let (policy, now) = (self.gateway.relay.client_policy(), Instant::now());
        self.link_buckets[direction as usize].consume(bytes, policy.link_rate, now);
        if self.attached_devices.is_none() {
            let device = &self.principal.device;
            let rate = device_rate(&*self.gateway.relay, device, &policy);
            self.gateway.bandwidth.limiter.consume(device, direction, bytes, rate, now);
        }
    }

    /// How a message of a device on an uplink is paced; `None` where nothing holds it back.
    ///
    /// # Errors
    /// 429 where too many of it wait already.
    pub(super) fn throttle_send(
        &mut self,
        sender: Option<&DeviceId>,
    ) -> Result<Option<ThrottledSend>, Problem> {
        let Some(attached_devices) = &mut self.attached_devices else { return Ok(None) };
        let send_lock = attached_devices.send_lock(sender);
        let mut rate = 0;
        if self.gateway.bandwidth.is_enabled() {
            let (policy, now) = (self.gateway.relay.client_policy(), Instant::now());
            let active_senders = attached_devices.record_sender(sender, now);
            let device = sender.unwrap_or(&self.principal.device);
            rate = device_rate(&*self.gateway.relay, device, &policy);
            if self.link_buckets[TrafficDirection::Inbound as usize].is_low(policy.link_rate, now) {
                let share = (policy.link_rate / active_senders).max(1);
                rate = if rate == 0 { share } else { rate.min(share) };
            }
        }
        // Beside this one and the device's own: those that wait. None overtakes them.
        let waiting = Arc::strong_count(&send_lock) - 2;
        if waiting >= MAX_THROTTLED_MESSAGES {
            return Err(codes::RATE_LIMITED.into());
        }
        let is_throttled = rate > 0 || waiting > 0;
        Ok(is_throttled.then(|| ThrottledSend {
            gateway: Arc::clone(&self.gateway),
            send_lock,
            rate,
        }))
    }
}

impl ThrottledSend {
    /// Sends a message in its turn, after those that wait for the same device's rate.
    pub(super) fn send(
        self,
        session: Arc<dyn Session>,
        message: NewMessage,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move {
            let Self { gateway, send_lock, rate } = self;
            let (limiter, device) = (&gateway.bandwidth.limiter, message.sender.clone());
            let guard = send_lock.lock().await;
            while let Err(until) =
                limiter.available(&device, TrafficDirection::Inbound, rate, Instant::now())
            {
                tokio::time::sleep_until(until).await;
            }
            limiter.consume(
                &device,
                TrafficDirection::Inbound,
                message.content.len(),
                rate,
                Instant::now(),
            );
            // The cluster keeps the order in which messages are first asked for.
            let mut sending = session.send(message, gateway.deadline());
            let first_poll = poll_fn(|cx| Poll::Ready(sending.as_mut().poll(cx))).await;
            drop(guard);
            match first_poll {
                Poll::Ready(result) => result,
                Poll::Pending => sending.await,
            }
        })
    }
}
