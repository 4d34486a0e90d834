//! The names of this crate's metrics, all in one place.

use std::sync::LazyLock;

use metrics::{Counter, counter};

/// Messages from clients, by `kind`.
pub const MESSAGES_RECEIVED: &str = "heliograph_websocket_messages_received_total";
/// Connections ended, by `code` (`none`: without a close frame of ours).
pub const CLOSES: &str = "heliograph_websocket_closes_total";
/// Bytes queued to slow readers and not yet taken by their sockets.
pub const QUEUED_BYTES: &str = "heliograph_websocket_queue_bytes";

/// Counters and what they mean.
pub const COUNTERS: &[(&str, &str)] = &[
    (MESSAGES_RECEIVED, "WebSocket messages from clients, by kind"),
    (CLOSES, "WebSocket connections ended, by code (none: without a close frame of ours)"),
];
/// Gauges and what they mean.
pub const GAUGES: &[(&str, &str)] = &[(QUEUED_BYTES, "Bytes queued to slow WebSocket readers")];
/// Histograms and what they mean.
pub const HISTOGRAMS: &[(&str, &str)] = &[];
/// The labels of metrics that have some, with values that are there from the start.
pub const LABELS: &[(&str, &str, &[&str])] =
    &[(MESSAGES_RECEIVED, "kind", &["text", "binary"]), (CLOSES, "code", &CLOSE_CODES)];

/// How connections end: our close codes, the peer's own, and none.
const CLOSE_CODES: [&str; 14] = [
    "1000", "1002", "1003", "1007", "1009", "1011", "1012", "1013", "3000", "3003", "4401", "4408",
    "peer", "none",
];

// Resolved once, at the recorder installed by then: a look-up for each message would be one of its
// larger costs.
static TEXT_MESSAGES: LazyLock<Counter> =
    LazyLock::new(|| counter!(MESSAGES_RECEIVED, "kind" => "text"));
static BINARY_MESSAGES: LazyLock<Counter> =
    LazyLock::new(|| counter!(MESSAGES_RECEIVED, "kind" => "binary"));

/// A text message came.
pub(crate) fn record_text_received() {
    TEXT_MESSAGES.increment(1);
}

/// A binary message came.
pub(crate) fn record_binary_received() {
    BINARY_MESSAGES.increment(1);
}
