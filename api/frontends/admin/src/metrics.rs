//! Metrics of the admin API.

use heliograph_server::MetricSet;

/// Start time of the last recurring backup, in seconds since the Unix epoch.
pub(crate) const LAST_BACKUP_TIME: &str = "heliograph_admin_last_backup_time_seconds";
/// Admin requests that failed authentication or authorization.
pub(crate) const DENIED_REQUESTS: &str = "heliograph_admin_denied_requests_total";
/// Audit records that are only in the node's log output.
pub(crate) const AUDIT_UNSTORED: &str = "heliograph_admin_audit_unstored_records_total";

/// The admin API's metrics. The node registers them even if the admin port is disabled.
pub const METRICS: MetricSet = MetricSet {
    counters: &[
        (
            DENIED_REQUESTS,
            "Denied admin requests of known (denied) and unknown (anonymous) callers",
        ),
        (AUDIT_UNSTORED, "Audit records that the node logged but could not store in the cluster"),
    ],
    gauges: &[(
        LAST_BACKUP_TIME,
        "Start time of the last recurring backup in seconds since the Unix epoch, or 0 if there \
         is none",
    )],
    histograms: &[],
    labels: &[(DENIED_REQUESTS, "category", &["denied", "anonymous"])],
};
