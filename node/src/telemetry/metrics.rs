//! What this crate measures, and how all metrics of the process begin.

use std::time::Duration;

use heliograph_server::{self as server, MetricSet};
use metrics_process::Collector;

use crate::frontends;

/// 1, labelled with the version of the running binary.
pub(crate) const BUILD_INFO: &str = "heliograph_node_build_info";
/// When the process began to serve, seconds since the Unix epoch.
pub(crate) const START_TIME: &str = "heliograph_node_start_time_seconds";

/// When a certificate ends, seconds since the Unix epoch.
pub(crate) const CERTIFICATE_EXPIRY_TIME: &str = "heliograph_node_certificate_expiry_time_seconds";

/// Configured values that are not in force, by configuration key.
pub(crate) const CONFIG_DRIFT: &str = "heliograph_node_config_drift";

/// How long a storage key seals, in seconds.
pub(crate) const KEY_EPOCH: &str = "heliograph_node_key_rotation_interval_seconds";

/// Counts spans of followed messages that no collector took.
pub(crate) const SPANS_DROPPED_TOTAL: &str = "heliograph_node_spans_dropped_total";

/// What this crate measures.
const METRICS: MetricSet = MetricSet {
    counters: &[(SPANS_DROPPED_TOTAL, "Spans of followed messages that no collector took")],
    gauges: &[
        (BUILD_INFO, "1, labelled with the version of the running binary"),
        (START_TIME, "When the process began to serve, since the Unix epoch"),
        (CONFIG_DRIFT, "Configured values that are not in force in the cluster, by key"),
        (KEY_EPOCH, "How long a storage key seals: storage.key-epoch"),
        (CERTIFICATE_EXPIRY_TIME, "When a certificate ends, since the Unix epoch, by certificate"),
    ],
    histograms: &[],
    labels: &[
        (BUILD_INFO, "version", &[env!("CARGO_PKG_VERSION")]),
        (CONFIG_DRIFT, "key", crate::config::drift::BOOTSTRAP_KEYS),
        // Begun by whoever reads them: none has ended in 1970.
        (CERTIFICATE_EXPIRY_TIME, "certificate", &[]),
    ],
};

/// A crate's metrics, by its module for them.
macro_rules! metric_set {
    ($krate:ident, $labels:expr) => {
        MetricSet {
            counters: $krate::metrics::COUNTERS,
            gauges: $krate::metrics::GAUGES,
            histograms: $krate::metrics::HISTOGRAMS,
            labels: $labels,
        }
    };
}

/// Describes all metrics but those of doors, which do it themselves, and begins each. Sets what does not
/// change while the process runs.
pub(crate) fn register(start_time_seconds: f64, key_epoch: Duration) {
    use {
        heliograph_cluster as cluster, heliograph_storage as storage,
        heliograph_transport as transport, heliograph_websocket as websocket,
    };
    let sets = [
        metric_set!(transport, transport::metrics::LABELS),
        metric_set!(storage, &[]),
        metric_set!(cluster, cluster::metrics::LABELS),
        metric_set!(websocket, websocket::metrics::LABELS),
        server::metrics::METRICS,
        frontends::METRICS,
        METRICS,
    ];
    sets.iter().for_each(MetricSet::register);
    metrics::gauge!(BUILD_INFO, "version" => env!("CARGO_PKG_VERSION")).set(1.0);
    metrics::gauge!(START_TIME).set(start_time_seconds);
    metrics::gauge!(KEY_EPOCH).set(key_epoch.as_secs_f64());
    Collector::default().describe();
}
