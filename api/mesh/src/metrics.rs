//! What the mesh gateway measures.

use heliograph_server::Metrics;

/// Radios on the Internet that are connected to this node.
pub(crate) const GATEWAYS: &str = "heliograph_mesh_gateways";
/// Packets that gateways have taken, by `kind`.
pub(crate) const TRANSMITTED: &str = "heliograph_mesh_transmitted_total";
/// Packets that gateways have heard, by `kind`.
pub(crate) const HEARD: &str = "heliograph_mesh_heard_total";
/// Rejected MQTT logins, by `reason`.
pub(crate) const FAILED_LOGINS: &str = "heliograph_mesh_failed_logins_total";

/// What they took in the air, as far as it is known from here.
pub(crate) const AIRTIME: &str = "heliograph_mesh_airtime_seconds";
/// How long messages waited for a gateway.
pub(crate) const QUEUED: &str = "heliograph_mesh_queued_seconds";
/// Messages that wait at all gateways.
pub(crate) const WAITING: &str = "heliograph_mesh_waiting_messages";
/// How long the first of them has waited.
pub(crate) const WAITING_SECONDS: &str = "heliograph_mesh_waiting_seconds";
/// What webhooks were told, by `outcome`.
pub(crate) const WEBHOOKS: &str = "heliograph_mesh_webhooks_total";

/// Messages that were given back to their months.
pub(crate) const REFUNDS: &str = "heliograph_mesh_refunds_total";
/// Orders that somebody has to look at.
pub(crate) const ORDERS_ODD: &str = "heliograph_mesh_orders_odd";

/// The histograms of waits that last up to a day: buckets that are made for requests say nothing of them.
pub const LONG_WAITS: &[&str] = &[QUEUED];

pub(crate) const METRICS: Metrics = Metrics {
    counters: &[
        (TRANSMITTED, "Packets that gateways have taken, by kind"),
        (HEARD, "Packets that gateways have heard, by kind"),
        (FAILED_LOGINS, "Rejected MQTT logins, by reason"),
        (WEBHOOKS, "What webhooks were told, by outcome"),
        (REFUNDS, "Messages given back to their months, as the node knows that looked last"),
    ],
    gauges: &[
        (WAITING, "Messages that wait at all gateways, as the node knows that looked last"),
        (WAITING_SECONDS, "How long the first of them has waited"),
        (GATEWAYS, "Radios on the Internet that are connected to this node"),
        (
            ORDERS_ODD,
            "Orders that were paid otherwise than asked, as the node knows that looked last",
        ),
    ],
    histograms: &[
        (AIRTIME, "Time that a packet took in the air, as far as it is known from its length"),
        (QUEUED, "Time that a message waited for a gateway"),
    ],
    labels: &[
        (TRANSMITTED, "kind", &["message", "announcement", "acknowledgement"]),
        (HEARD, "kind", &["message", "text", "name", "outcome", "position", "other"]),
        (FAILED_LOGINS, "reason", &["bad-credentials", "rate-limited"]),
        (WEBHOOKS, "outcome", &["taken", "refused", "unreachable"]),
    ],
};
