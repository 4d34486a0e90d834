//! What this crate measures.

use heliograph_server::MetricSet;

/// When the last backup of a series was begun, seconds since the Unix epoch.
pub(crate) const LAST_BACKUP_TIME: &str = "heliograph_admin_last_backup_time_seconds";

/// Begun by the node, also where it has no port for operators.
pub const METRICS: MetricSet = MetricSet {
    counters: &[],
    gauges: &[(
        LAST_BACKUP_TIME,
        "When the last backup of a series was begun, since the Unix epoch; 0 before the first",
    )],
    histograms: &[],
    labels: &[],
};
