//! What this door measures.

use std::sync::LazyLock;

use heliograph_server::MetricSet;
use metrics::{Counter, counter};

/// Devices connected by WebSocket.
pub(crate) const CONNECTED_DEVICES: &str = "heliograph_mosa_devices";
/// Phones that wait for an operator.
pub(crate) const TAKEOVER_REQUESTS: &str = "heliograph_mosa_waiting_phones";
/// Messages written to WebSocket connections.
const DELIVERED: &str = "heliograph_mosa_messages_delivered_total";
/// Pushes handed back because a connection's queue was full.
pub(crate) const PUSHES_REJECTED: &str = "heliograph_mosa_pushes_refused_total";

pub(crate) const METRICS: MetricSet = MetricSet {
    counters: &[
        (DELIVERED, "Messages written to WebSocket connections"),
        (PUSHES_REJECTED, "Pushes handed back because a connection's queue was full"),
    ],
    gauges: &[
        (CONNECTED_DEVICES, "Devices connected by WebSocket"),
        (TAKEOVER_REQUESTS, "Phones that wait until an operator releases their id"),
    ],
    histograms: &[],
    labels: &[],
};

// Resolved once, at the recorder installed by then.
static MESSAGES_DELIVERED: LazyLock<Counter> = LazyLock::new(|| counter!(DELIVERED));

/// A socket has taken so many messages.
pub(crate) fn record_delivered(count: usize) {
    MESSAGES_DELIVERED.increment(count as u64);
}
