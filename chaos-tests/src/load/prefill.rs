//! Builds a backlog by sending messages to devices that are offline, and drains it.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use tokio::time::Instant;

use super::{
    progress::{PhaseReport, watch},
    traffic::{DEFAULT_SENDERS, DRAIN_TIMEOUT, attach, check_messages, new_driver, start_senders},
};
use crate::{
    checker::safety::messages::Mode,
    fd_limit,
    histogram::{LatencyHistogram, LatencySummary},
    wire::{ClientEndpoint, Device},
    workload::{ClientOptions, Driver, ReceiveMode, Recipient, Schedule, SendMode, TestDevice},
};

/// The default number of messages in flight while the mailboxes are being filled, 64 per sender.
const IN_FLIGHT: u32 = 64 * DEFAULT_SENDERS;
/// The longest backoff before a device reconnects. It is about the relay's usual `Retry-After`.
const BACKOFF: Duration = Duration::from_millis(1_300);
/// The number of devices that start to connect between two runs of the generator's other tasks.
///
/// All devices share one thread, which runs its tasks in FIFO order. If they started together, no
/// device could log in before that thread had computed the TLS handshakes of all devices.
const CONNECTS_PER_POLL: usize = 32;

/// A backlog of undelivered messages, which go to its mailboxes in turn.
#[derive(Debug)]
pub(super) struct Prefill {
    driver: Driver,
    mailboxes: u32,
    /// The registered owners of the mailboxes.
    pub(super) owners: Vec<Device>,
    /// The number of messages in flight while the mailboxes are being filled.
    pub(super) in_flight: u32,
    stored: u64,
}

impl Prefill {
    /// Prepares an empty backlog.
    pub(super) fn new(mailboxes: u32, content_bytes: usize) -> Self {
        let options = ClientOptions { backoff: BACKOFF, ..ClientOptions::BENCHMARK };
        let driver = new_driver(Mode::Live, content_bytes, options);
        Self { driver, mailboxes, owners: Vec::new(), in_flight: IN_FLIGHT, stored: 0 }
    }

    /// Registers the owners that a backlog of `messages` messages needs. The mailbox of an
    /// unregistered device would have only a small quota.
    pub(super) async fn register(
        &mut self,
        endpoints: &[ClientEndpoint],
        messages: u64,
    ) -> Result<()> {
        let numbers = self.owners.len() as u32..messages.min(self.mailboxes.into()) as u32;
        self.owners.extend(self.driver.register(endpoints, numbers).await?);
        Ok(())
    }

    /// Sends `messages` messages to the empty backlog, and waits until the relay has accepted them all.
    pub(super) async fn fill(
        &mut self,
        endpoints: &[ClientEndpoint],
        messages: u64,
    ) -> Result<PhaseReport> {
        self.register(endpoints, messages).await?;
        self.stored = messages;
        let (driver, senders) =
            (&mut self.driver, self.mailboxes..self.mailboxes + DEFAULT_SENDERS);
        let schedule = || Schedule::closed_loop(0..self.mailboxes, 0..messages);
        start_senders(driver, endpoints, senders, SendMode::WebSocket, self.in_flight, schedule)
            .await?;
        let completed = || driver.accepted();
        let report = watch("messages stored", messages, driver.recorder(), completed).await?;
        driver.stop_sending().await?;
        Ok(report)
    }

    /// Connects the owners to `endpoints` in turn, and waits until they have received the backlog.
    /// At most `concurrency` owners receive at the same time, and all stay connected afterward.
    ///
    /// Also returns the times until the owners had the connection on which they finished.
    pub(super) async fn drain(
        &mut self,
        endpoints: &[ClientEndpoint],
        concurrency: u32,
    ) -> Result<(PhaseReport, LatencySummary)> {
        fd_limit::check_capacity(self.mailboxes)?;
        let Self { driver, mailboxes, owners, stored, .. } = self;
        let (devices, recorder) = (attach(driver, 0, owners, endpoints), driver.recorder().clone());
        let (mut waiting, mut receiving) = (devices.iter().peekable(), Vec::new());
        let has_more = |device: &&Arc<TestDevice>| {
            let backlog = (*stored - u64::from(device.mailbox().0)).div_ceil((*mailboxes).into());
            recorder.observe(|seen, _| seen.timeline.delivered_to(device.mailbox())) < backlog
        };
        let started = Instant::now();
        let completed = || {
            if waiting.peek().is_some() && concurrency < *mailboxes {
                receiving.retain(has_more);
            }
            let room = concurrency as usize - receiving.len();
            for device in waiting.by_ref().take(room.min(CONNECTS_PER_POLL)) {
                driver.add_recipient(Recipient {
                    device: device.clone(),
                    mode: ReceiveMode::FrameAck,
                });
                receiving.push(device);
            }
            driver.start_recipients();
            recorder.observe(|seen, _| seen.timeline.delivered)
        };
        let report = watch("messages received", *stored, &recorder, completed).await?;
        let connected = LatencyHistogram::default();
        devices
            .iter()
            .filter_map(|device| device.connected_at())
            .for_each(|at| connected.record(at - started));
        Ok((report, connected.summary()))
    }

    /// Waits until the drained mailboxes are empty, and checks their messages.
    pub(super) async fn finish(mut self) -> Result<()> {
        self.driver.finish(DRAIN_TIMEOUT, DRAIN_TIMEOUT).await?;
        check_messages(&self.driver)
    }
}
