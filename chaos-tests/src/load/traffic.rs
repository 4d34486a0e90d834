//! Steady traffic for benchmarks, in a closed or an open loop.

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    checker::{Verdict, safety::messages::Mode},
    recorder::Recorder,
    wire::{ClientEndpoint, Device},
    workload::{
        ClientOptions, Connection, Content, Driver, MessageGenerator, Node, ReceiveMode, Recipient,
        Schedule, SendMode, Sender, TestDevice,
    },
};

/// The number of devices that are connected concurrently.
pub(super) const SETUP_CONCURRENCY: usize = 64;
/// The timeout for one request of a benchmark, such as connecting a device.
pub(super) const REQUEST_TIMEOUT: Duration = ClientOptions::BENCHMARK.request_timeout;
/// Maximum time without a delivery after a run, and then for all mailboxes to become empty.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which a benchmark checks the state of its clients.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of messages in flight per WebSocket in an open loop. Further messages wait for a
/// response, and that wait counts as latency.
const OPEN_LOOP_IN_FLIGHT: u32 = 512;
/// In an open loop, each sender gets one REST connection for every 100 messages per second of the
/// total rate. At low rates, extra connections would stay idle until the relay closed them.
const RATE_PER_REST_CONNECTION: u32 = 100;
/// The maximum number of REST connections per sender in an open loop.
const MAX_REST_CONNECTIONS: u32 = 32;
/// The default number of sending devices: 4 for each of 3 nodes. With more devices, the benchmark
/// would mostly measure socket overhead. With fewer devices, each connection would reach the
/// relay's limit on concurrent messages.
pub const DEFAULT_SENDERS: u32 = 12;

/// The protocol that the benchmark's clients use to reach the relay: WebSocket or REST.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum ClientTransport {
    /// WebSocket, with `message` and `ack` frames.
    Ws,
    /// REST over keep-alive connections, with long polling.
    Rest,
}

/// The transport, mailboxes, message size and duration of a load run.
#[derive(Clone, Copy, Debug)]
pub struct TrafficConfig {
    /// The transport that clients use to reach the relay.
    pub transport: ClientTransport,
    /// The number of recipient mailboxes, used round-robin.
    pub mailboxes: u32,
    /// The message size in bytes, before Base64 encoding.
    pub content_bytes: usize,
    /// The warm-up time, which is excluded from the results.
    pub warm_up: Duration,
    /// The duration of the measurement.
    pub duration: Duration,
}

/// The rule that decides when the load generator sends its next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum LoadModel {
    /// Closed loop: a sender sends its next message when the relay accepts an earlier one. If the
    /// relay stalls, the senders stop sending too. The measured latencies therefore understate the
    /// effect of stalls (coordinated omission).
    Closed,
    /// Open loop: messages are sent at a fixed rate, regardless of responses.
    Open,
}

/// The parameters of a load run.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadProfile {
    pub(super) mode: LoadModel,
    /// The number of messages in flight in a closed loop, or the rate of an open loop.
    pub(super) load: u32,
    pub(super) senders: u32,
    pub(super) traffic: TrafficConfig,
}

impl LoadProfile {
    /// Returns the number of messages that may be in flight, for all senders together.
    fn in_flight(&self) -> u32 {
        match (self.mode, self.traffic.transport) {
            (LoadModel::Closed, _) => self.load,
            (LoadModel::Open, ClientTransport::Ws) => self.senders * OPEN_LOOP_IN_FLIGHT,
            (LoadModel::Open, ClientTransport::Rest) => {
                self.senders * (self.load / RATE_PER_REST_CONNECTION).clamp(1, MAX_REST_CONNECTIONS)
            }
        }
    }

    /// Registers and connects the devices, spread over `endpoints`, and starts to send.
    pub(super) async fn start(&self, endpoints: &[ClientEndpoint]) -> Result<Driver> {
        let TrafficConfig { transport, mailboxes, content_bytes, .. } = self.traffic;
        ensure!(
            self.load > 0 && self.senders > 0 && mailboxes > 0,
            "the load and the numbers of senders and mailboxes must be positive"
        );
        let mut driver = new_driver(Mode::Live, content_bytes, ClientOptions::BENCHMARK);
        let (send_mode, mode) = match transport {
            ClientTransport::Ws => (SendMode::WebSocket, ReceiveMode::FrameAck),
            ClientTransport::Rest => (SendMode::Rest, ReceiveMode::Polling),
        };
        let registered = driver.register(endpoints, 0..mailboxes).await?;
        let recipients = attach(&driver, 0, &registered, endpoints);
        start_recipients(&mut driver, &recipients, mode).await?;
        let numbers = mailboxes..mailboxes + self.senders;
        let schedule = || match self.mode {
            LoadModel::Closed => Schedule::closed_loop(0..mailboxes, 0..u64::MAX),
            LoadModel::Open => Schedule::open_loop(0..mailboxes, self.load),
        };
        start_senders(&mut driver, endpoints, numbers, send_mode, self.in_flight(), schedule)
            .await?;
        Ok(driver)
    }
}

/// Returns a driver whose messages all have the same content, of the given size.
pub(super) fn new_driver(mode: Mode, content_bytes: usize, options: ClientOptions) -> Driver {
    let generator = MessageGenerator::new(rand::random(), Content::random(content_bytes));
    Driver::new(Recorder::without_history(mode), generator, options)
}

/// Assigns one of `endpoints` to each device in turn. The first device has the number `first`.
pub(super) fn attach(
    driver: &Driver,
    first: u32,
    devices: &[Device],
    endpoints: &[ClientEndpoint],
) -> Vec<Arc<TestDevice>> {
    let nodes = endpoints.iter().cycle().map(|endpoint| vec![Node::Wire(endpoint.clone())]);
    let devices = (first..).zip(devices).zip(nodes);
    devices.map(|((number, device), nodes)| driver.device(number, &device.api_key, nodes)).collect()
}

/// Starts a recipient for each device, and waits until those that use WebSocket are connected.
pub(super) async fn start_recipients(
    driver: &mut Driver,
    devices: &[Arc<TestDevice>],
    mode: ReceiveMode,
) -> Result<()> {
    for devices in devices.chunks(SETUP_CONCURRENCY) {
        for device in devices.iter().cloned() {
            driver.add_recipient(Recipient { device, mode });
        }
        driver.start_recipients();
        if mode != ReceiveMode::Polling {
            wait_until_connected(devices).await?;
        }
    }
    Ok(())
}

/// Registers and connects the sending devices with the given numbers. Then creates their schedule
/// and starts to send, with `in_flight` messages in flight for all devices together.
pub(super) async fn start_senders(
    driver: &mut Driver,
    endpoints: &[ClientEndpoint],
    numbers: Range<u32>,
    mode: SendMode,
    in_flight: u32,
    schedule: impl FnOnce() -> Arc<Schedule>,
) -> Result<()> {
    let registered = driver.register(endpoints, numbers.clone()).await?;
    let devices = attach(driver, numbers.start, &registered, endpoints);
    let connections: Vec<_> = devices.iter().map(Connection::new).collect();
    if mode == SendMode::WebSocket {
        try_join_all(connections.iter().map(Connection::open_socket)).await?;
    }
    let schedule = schedule();
    for connection in connections.iter().cloned().cycle().take(in_flight as usize) {
        driver.start_sender(Sender { connection, mode, schedule: schedule.clone() });
    }
    Ok(())
}

async fn wait_until_connected(devices: &[Arc<TestDevice>]) -> Result<()> {
    let deadline = Instant::now() + REQUEST_TIMEOUT;
    while devices.iter().any(|device| device.connected_at().is_none()) {
        ensure!(Instant::now() < deadline, "cannot connect the recipients");
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Stops steady traffic and drains its mailboxes. Returns the time from the last response until all
/// mailboxes were empty.
///
/// # Errors
/// Returns an error if a connection broke during the run, or if a check of the messages failed.
pub(super) async fn finish(driver: &mut Driver) -> Result<Duration> {
    driver.stop_sending().await?;
    let started = Instant::now();
    let disconnects = driver.finish(DRAIN_TIMEOUT, DRAIN_TIMEOUT).await?.disconnects;
    let errors = driver.recorder().observe(|seen, _| seen.timeline.errors.clone());
    ensure!(disconnects == 0, "{disconnects} requests or connections broke: {errors:?}");
    check_messages(driver)?;
    Ok(started.elapsed())
}

/// Fails unless every accepted message has arrived once, unchanged and in order.
pub(super) fn check_messages(driver: &Driver) -> Result<()> {
    let verdict = message_verdict(driver);
    ensure!(verdict.passed(), "the messages did not pass all checks:\n{verdict}");
    Ok(())
}

/// Returns the results of the message checks for a run that ends now.
pub(super) fn message_verdict(driver: &Driver) -> Verdict {
    let checks = driver.recorder().observe(|seen, _| seen.messages.results()).into();
    Verdict { checks, ..Verdict::default() }
}
