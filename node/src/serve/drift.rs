//! Reports the values in a node's configuration that differ from the values that the cluster
//! actually uses. A running node raises an alarm for these differences, logs them, and counts them
//! in a metric.

use std::{convert::Infallible, time::Duration};

use heliograph_cluster::Node;
use heliograph_cluster_api::admin::{AlarmKind, Alarms};

use crate::{
    config::{
        Config,
        drift::{Drift, EffectiveConfig, bootstrap_keys},
    },
    telemetry::metrics::CONFIG_DRIFT,
};

/// The interval at which the node checks whether the cluster's metadata has changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time to wait for the node to become ready before first comparing its configuration with
/// the cluster's values.
///
/// A node that has just started replays old cluster metadata, so an earlier comparison could be
/// wrong. The wait is limited so that a node that never becomes ready still reports differences.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Compares the node's configuration with the settings in the cluster's metadata, and reports the
/// differences. Repeats the comparison whenever the metadata changes.
pub(super) async fn watch(node: &Node, config: &Config) -> Infallible {
    let data_dir = config.node.data_dir.clone();
    let loaded = tokio::task::spawn_blocking(move || EffectiveConfig::load(&data_dir)).await;
    let mut saved = loaded.ok().flatten().unwrap_or_default();
    let _ = tokio::time::timeout(READY_TIMEOUT, node.ready()).await;
    let (mut version, mut reported) = (None, Vec::new());
    loop {
        if let Some(topology) = node.topology()
            && version.replace(topology.version) != Some(topology.version)
        {
            let effective = EffectiveConfig::new(&topology, config, &saved);
            let drift = effective.drift(config);
            report(&node.alarms(), &drift, &reported);
            reported = drift;
            if effective != saved {
                saved = effective.clone();
                let data_dir = config.node.data_dir.clone();
                let result = tokio::task::spawn_blocking(move || effective.save(&data_dir)).await;
                if let Ok(Err(error)) = result {
                    tracing::warn!(%error, "failed to save the effective configuration for `doctor`");
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn report(alarms: &Alarms, drift: &[Drift], reported: &[Drift]) {
    for Drift { key, problem, fix } in drift.iter().filter(|drift| !reported.contains(drift)) {
        tracing::warn!(
            key,
            problem,
            fix,
            "configured value is not in force, because the cluster uses a different value"
        );
    }
    for key in bootstrap_keys() {
        let count = drift.iter().filter(|drift| drift.key == key).count();
        metrics::gauge!(CONFIG_DRIFT, "key" => key).set(count as f64);
    }
    if drift.is_empty() {
        return alarms.clear(AlarmKind::ConfigDrift, None);
    }
    let lines = drift.iter().map(|Drift { problem, fix, .. }| format!("{problem} {fix}"));
    alarms.raise(AlarmKind::ConfigDrift, None, lines.collect::<Vec<_>>().join("\n"));
}
