//! Traffic settings shared by all load benchmarks.

use std::time::Duration;

use serde::Serialize;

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
