//! Traffic settings shared by all load benchmarks.

use std::time::Duration;

use serde::Serialize;

/// The default number of sending devices, 4 on each of 3 nodes. More would mostly measure socket
/// overhead, and fewer would hit the relay's per-connection limit on messages in flight.
pub const DEFAULT_SENDERS: u32 = 12;

/// The transport that clients use to reach the relay.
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
