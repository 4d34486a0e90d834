//! Metrics of the MOSA frontend.

use std::sync::LazyLock;

use heliograph_server::MetricSet;
use metrics::{Counter, counter};

/// Gauge of the devices connected by WebSocket or Server-Sent Events.
pub(crate) const CONNECTED_DEVICES: &str = "heliograph_mosa_connected_devices";
/// Gauge of the requests to take over a device id that await an operator's approval.
pub(crate) const TAKEOVER_REQUESTS: &str = "heliograph_mosa_takeover_requests";
/// Counter of the messages written to WebSocket connections.
const DELIVERED: &str = "heliograph_mosa_messages_delivered_total";
/// Counter of the deliveries rejected because a connection's send queue was full.
pub(crate) const PUSHES_REJECTED: &str = "heliograph_mosa_pushes_rejected_total";
/// Counter of the log entries and roster records appended to groups.
const GROUP_ENTRIES: &str = "heliograph_mosa_group_entries_total";
/// Counter of the transactions in which operations on a group were batched.
const GROUP_BATCHES: &str = "heliograph_mosa_group_batches_total";
/// Counter of the key packages that devices have asked for, by result.
pub(crate) const KEY_PACKAGE_CLAIMS: &str = "heliograph_mosa_key_package_claims_total";

pub(crate) const METRICS: MetricSet = MetricSet {
    counters: &[
        (DELIVERED, "Messages written to WebSocket connections"),
        (GROUP_ENTRIES, "Log entries and roster records appended to groups, by type"),
        (GROUP_BATCHES, "Transactions that ran a batch of sends and other operations on a group"),
        (
            PUSHES_REJECTED,
            "Deliveries to clients that were rejected because the client connection's send \
             queue was full",
        ),
        (KEY_PACKAGE_CLAIMS, "MLS key packages that devices have asked for, by result"),
    ],
    gauges: &[
        (CONNECTED_DEVICES, "Devices connected by WebSocket"),
        (TAKEOVER_REQUESTS, "Requests to take over a device id that await an operator's approval"),
    ],
    histograms: &[],
    labels: &[
        (GROUP_ENTRIES, "type", &["message", "commit", "record"]),
        (
            KEY_PACKAGE_CLAIMS,
            "result",
            &["single_use", "last_resort", "no_key_package", "not_accepted"],
        ),
    ],
};

// The counter handle is created on first use and then cached. It therefore keeps reporting to the
// same metrics recorder, even if another recorder is installed later.
static MESSAGES_DELIVERED: LazyLock<Counter> = LazyLock::new(|| counter!(DELIVERED));

/// Records that `count` messages were written to a socket.
pub(crate) fn record_delivered(count: usize) {
    MESSAGES_DELIVERED.increment(count as u64);
}

/// Records that `count` entries of the type `kind` were appended to a group's log or roster.
pub(crate) fn record_group_entries(kind: &'static str, count: u32) {
    counter!(GROUP_ENTRIES, "type" => kind).increment(count.into());
}

/// Records a transaction that ran a batch of operations on a group.
pub(crate) fn record_group_batch() {
    counter!(GROUP_BATCHES).increment(1);
}
