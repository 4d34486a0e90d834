//! Bandwidth limits for a WebSocket connection and its attached devices.
//!
//! A single device's connection is read and written no faster than its limit. Attached devices
//! share the connection's limit. When bandwidth is scarce, messages from a device that exceeds its
//! share are delayed so that other devices can continue.

use std::{future::poll_fn, sync::Arc, task::Poll};

use futures_util::future::BoxFuture;
use heliograph_cluster_api::{Accepted, NewMessage, RelayError, Session, model::DeviceId};
use heliograph_server::{Problem, TrafficDirection};
use tokio::time::Instant;

use super::DeviceConnection;
use crate::{
    bandwidth::device_rate, codes, socket::attached::SendLock, socket::service::SocketService,
};

/// Maximum number of messages per attached device that may wait for bandwidth. More are rejected,
/// because all devices share the connection's limit on in-flight requests.
const MAX_THROTTLED_MESSAGES: usize = 16;

/// State for sending a message once its sender's bandwidth limit allows it.
pub(super) struct ThrottledSend {
    pub(super) service: Arc<SocketService>,
    pub(super) send_lock: SendLock,
    pub(super) rate: u64,
}

impl DeviceConnection {
    /// Returns the number of bytes that may be transferred now, or the time at which to try again.
    pub(crate) fn available_bandwidth(
        &self,
        direction: TrafficDirection,
    ) -> Result<usize, Instant> {
        if !self.service.bandwidth.is_enabled() {
            return Ok(usize::MAX);
        }
        let (policy, now) = (self.service.relay.client_policy(), Instant::now());
        let link_allowance =
            self.link_buckets[direction as usize].available(policy.link_rate, now)?;
        let device_allowance = match &self.attached_devices {
            // With attached devices, each sender is throttled per message in `throttle_send`.
            Some(_) => usize::MAX,
            None => {
                let device = &self.principal.device;
                let rate = device_rate(&*self.service.relay, device, &policy);
                self.service.bandwidth.limiter.available(device, direction, rate, now)?
            }
        };
        Ok(link_allowance.min(device_allowance))
    }

    /// Counts bytes read or written against the bandwidth limits.
    pub(crate) fn consume_bandwidth(&mut self, direction: TrafficDirection, bytes: usize) {
        if !self.service.bandwidth.is_enabled() {
            return;
        }
        let (policy, now) = (self.service.relay.client_policy(), Instant::now());
        self.link_buckets[direction as usize].consume(bytes, policy.link_rate, now);
        if self.attached_devices.is_none() {
            let device = &self.principal.device;
            let rate = device_rate(&*self.service.relay, device, &policy);
            self.service.bandwidth.limiter.consume(device, direction, bytes, rate, now);
        }
    }

    /// Returns the throttle for a message on a connection with attached devices, or `None` if it
    /// can be sent immediately.
    ///
    /// # Errors
    /// Returns a 429 problem if too many of the device's messages are already waiting.
    pub(super) fn throttle_send(
        &mut self,
        sender: Option<&DeviceId>,
    ) -> Result<Option<ThrottledSend>, Problem> {
        let Some(attached_devices) = &mut self.attached_devices else { return Ok(None) };
        let send_lock = attached_devices.send_lock(sender);
        let mut rate = 0;
        if self.service.bandwidth.is_enabled() {
            let (policy, now) = (self.service.relay.client_policy(), Instant::now());
            let active_senders = attached_devices.record_sender(sender, now);
            let device = sender.unwrap_or(&self.principal.device);
            rate = device_rate(&*self.service.relay, device, &policy);
            if self.link_buckets[TrafficDirection::Inbound as usize].is_low(policy.link_rate, now) {
                let share = (policy.link_rate / active_senders).max(1);
                rate = if rate == 0 { share } else { rate.min(share) };
            }
        }
        // Each waiting message holds a reference to the lock, in addition to this clone and the
        // device's own. A new message must queue behind them.
        let waiting = Arc::strong_count(&send_lock) - 2;
        if waiting >= MAX_THROTTLED_MESSAGES {
            return Err(codes::RATE_LIMITED.into());
        }
        let is_throttled = rate > 0 || waiting > 0;
        Ok(is_throttled.then(|| ThrottledSend {
            service: Arc::clone(&self.service),
            send_lock,
            rate,
        }))
    }
}

impl ThrottledSend {
    /// Sends a message once the bandwidth limit allows it, after the device's earlier throttled
    /// messages.
    pub(super) fn send(
        self,
        session: Arc<dyn Session>,
        message: NewMessage,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move {
            let Self { service, send_lock, rate } = self;
            let (limiter, device) = (&service.bandwidth.limiter, message.sender.clone());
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
            // Poll once while holding the lock, because the cluster orders messages by their first
            // poll.
            let mut sending = session.send(message, service.timeout.deadline());
            let first_poll = poll_fn(|cx| Poll::Ready(sending.as_mut().poll(cx))).await;
            drop(guard);
            match first_poll {
                Poll::Ready(result) => result,
                Poll::Pending => sending.await,
            }
        })
    }
}
