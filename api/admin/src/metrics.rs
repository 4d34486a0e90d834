//! Metrics of the admin API.

use heliograph_server::MetricSet;

/// Start time of the last recurring backup, in seconds since the Unix epoch.
pub(crate) const LAST_BACKUP_TIME: &str = "heliograph_admin_last_backup_time_seconds";

/// The admin API's metrics. The node registers them even if the admin port is disabled.
pub const METRICS: MetricSet = MetricSet {
    counters: &[],
    gauges: &[(
        LAST_BACKUP_TIME,
        "Start time of the last recurring backup in seconds since the Unix epoch, or 0 if there \
         is none",
    )],
    histograms: &[],
    labels: &[],
};
