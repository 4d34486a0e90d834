//! What the mesh gateway measures.

use heliograph_server::MetricSet;

/// Radios on the Internet that are connected to this node.
pub(crate) const CONNECTED_GATEWAYS: &str = "heliograph_mesh_gateways";
/// Packets that gateways have taken, by `kind`.
pub(crate) const PACKETS_TRANSMITTED: &str = "heliograph_mesh_transmitted_total";
/// Packets that gateways have heard, by `kind`.
pub(crate) const PACKETS_RECEIVED: &str = "heliograph_mesh_heard_total";
/// Rejected MQTT logins, by `reason`.
pub(crate) const FAILED_LOGINS: &str = "heliograph_mesh_failed_logins_total";

/// What they took in the air, as far as it is known from here.
pub(crate) const AIRTIME_SECONDS: &str = "heliograph_mesh_airtime_seconds";
/// How long messages waited for a gateway.
pub(crate) const QUEUE_WAIT_SECONDS: &str = "heliograph_mesh_queued_seconds";
/// Messages that wait at all gateways.
pub(crate) const QUEUED_MESSAGES: &str = "heliograph_mesh_waiting_messages";
/// How long the first of them has waited.
pub(crate) const OLDEST_QUEUED_SECONDS: &str = "heliograph_mesh_waiting_seconds";
/// What webhooks were told, by `outcome`.
pub(crate) const WEBHOOK_DELIVERIES: &str = "heliograph_mesh_webhooks_total";

/// Messages that were given back to their months.
pub(crate) const REFUNDED_MESSAGES: &str = "heliograph_mesh_refunds_total";
/// Orders that somebody has to look at.
pub(crate) const ORDERS_NEEDING_REVIEW: &str = "heliograph_mesh_orders_odd";

/// The histograms of waits that last up to a day: buckets that are made for requests say nothing of them.
pub const LONG_DURATION_HISTOGRAMS: &[&str] = &[QUEUE_WAIT_SECONDS];

pub(crate) const METRICS: MetricSet = MetricSet {
    counters: &[
        (PACKETS_TRANSMITTED, "Packets that gateways have taken, by kind"),
        (PACKETS_RECEIVED, "Packets that gateways have heard, by kind"),
        (FAILED_LOGINS, "Rejected MQTT logins, by reason"),
        (WEBHOOK_DELIVERIES, "What webhooks were told, by outcome"),
        (
            REFUNDED_MESSAGES,
            "Messages given back to their months, as the node knows that looked last",
        ),
    ],
    gauges: &[
        (QUEUED_MESSAGES, "Messages that wait at all gateways, as the node knows that looked last"),
        (OLDEST_QUEUED_SECONDS, "How long the first of them has waited"),
        (CONNECTED_GATEWAYS, "Radios on the Internet that are connected to this node"),
        (
            ORDERS_NEEDING_REVIEW,
            "Orders that were paid otherwise than asked, as the node knows that looked last",
        ),
    ],
    histograms: &[
        (
            AIRTIME_SECONDS,
            "Time that a packet took in the air, as far as it is known from its length",
        ),
        (QUEUE_WAIT_SECONDS, "Time that a message waited for a gateway"),
    ],
    labels: &[
        (PACKETS_TRANSMITTED, "kind", &["message", "announcement", "acknowledgement"]),
        (PACKETS_RECEIVED, "kind", &["message", "text", "name", "outcome", "position", "other"]),
        (FAILED_LOGINS, "reason", &["bad-credentials", "rate-limited"]),
        (WEBHOOK_DELIVERIES, "outcome", &["taken", "refused", "unreachable"]),
    ],
};
