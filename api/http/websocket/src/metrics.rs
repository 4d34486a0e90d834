//! Names and descriptions of the WebSocket metrics.

use std::sync::LazyLock;

use metrics::{Counter, counter};

/// Counts messages received from clients, by `kind`.
pub const MESSAGES_RECEIVED: &str = "heliograph_websocket_messages_received_total";
/// Counts closed connections, by `code`. The value `none` means that the server sent no Close
/// frame.
pub const CLOSES: &str = "heliograph_websocket_closes_total";
/// Bytes queued for slow readers and not yet written to their sockets.
pub const QUEUED_BYTES: &str = "heliograph_websocket_queue_bytes";

/// Names and descriptions of this crate's counters.
pub const COUNTERS: &[(&str, &str)] = &[
    (MESSAGES_RECEIVED, "WebSocket messages received from clients, by kind"),
    (
        CLOSES,
        "Closed WebSocket connections, by close code. The code is peer if the client closed the \
         connection, and none if no Close frame was sent",
    ),
];
/// Names and descriptions of this crate's gauges.
pub const GAUGES: &[(&str, &str)] =
    &[(QUEUED_BYTES, "Bytes waiting to be written to slow WebSocket clients")];
/// Names and descriptions of this crate's histograms.
pub const HISTOGRAMS: &[(&str, &str)] = &[];
/// Label values to register at startup, as (metric, label, values).
pub const LABELS: &[(&str, &str, &[&str])] =
    &[(MESSAGES_RECEIVED, "kind", &["text", "binary"]), (CLOSES, "code", &CLOSE_CODES)];

/// Values of the `code` label: the server's close codes, `peer` for a close by the client, and
/// `none` for no Close frame.
const CLOSE_CODES: [&str; 14] = [
    "1000", "1002", "1003", "1007", "1009", "1011", "1012", "1013", "3000", "3003", "4401", "4408",
    "peer", "none",
];

// Cache the counter handles, because a lookup would be a significant cost per message. They bind to
// the recorder that is installed at first use.
pub(crate) static TEXT_MESSAGES: LazyLock<Counter> =
    LazyLock::new(|| counter!(MESSAGES_RECEIVED, "kind" => "text"));
pub(crate) static BINARY_MESSAGES: LazyLock<Counter> =
    LazyLock::new(|| counter!(MESSAGES_RECEIVED, "kind" => "binary"));
