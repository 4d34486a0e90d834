//! Checks that a newly started node exports the metrics listed in `docs/reference/metrics.md`.

use heliograph_testkit::{eventually_blocking, secs};
use serde_json::Value;

use crate::support::{self, HttpClient};

const METRICS_REFERENCE: &str = include_str!("../../../../docs/reference/metrics.md");

/// Returns the name and type of every documented metric.
fn documented_metrics() -> Vec<(&'static str, &'static str)> {
    let rows = METRICS_REFERENCE.lines().filter_map(|line| line.strip_prefix("| `heliograph_"));
    let row = |row: &'static str| {
        let (name, rest) = row.split_once("` | ").unwrap();
        (name, rest.split_once(" | ").unwrap().0)
    };
    rows.map(row).collect()
}

#[test]
fn documented_metrics_are_exported_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let url = format!("127.0.0.1:{}", support::free_port());
    let [mqtt, mosaic] = [(); 2].map(|()| format!("127.0.0.1:{}", support::free_port()));
    let sections = format!(
        "[client]\nlisten = \"{url}\"\ntls = \"off\"\n[mesh]\nlisten = \"{mqtt}\"\n\
         [mosaic]\nlisten = \"{mosaic}\"\n"
    );
    let mut node = support::spawn_single_node(dir.path(), "replicas = 1\nshards = 1", &sections);
    let client = HttpClient::new(&format!("http://{url}"));
    let exported = eventually_blocking(secs(60), || match client.get("/metrics", "") {
        Some((200, Value::String(text))) => Ok(text),
        other => Err(other),
    });
    node.kill().unwrap();
    node.wait().unwrap();
    let has_day_bucket = |name: &str| exported.contains(&format!("{name}_bucket{{le=\"86400\"}}"));
    assert!(has_day_bucket("heliograph_mesh_queue_wait_seconds"), "{exported}");
    assert!(!has_day_bucket("heliograph_mesh_airtime_seconds"), "{exported}");
    let process_metrics: Vec<_> =
        METRICS_REFERENCE.split('`').filter(|name| name.starts_with("process_")).collect();
    assert!(process_metrics.len() > 5, "{process_metrics:?}");
    for name in process_metrics {
        assert!(
            exported.contains(&format!("\n{name} ")),
            "metric {name} has no sample:\n{exported}"
        );
    }
    let documented = documented_metrics();
    assert!(documented.len() > 80, "{documented:?}");
    for (name, kind) in documented {
        let name = format!("heliograph_{name}");
        let value = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        let has_line = |prefix: &str| exported.lines().any(|line| line.starts_with(prefix));
        assert!(
            has_line(&format!("# HELP {name} ")),
            "metric {name} has no HELP line:\n{exported}"
        );
        assert!(
            has_line(&format!("# TYPE {name} {kind}")),
            "metric {name} should have type {kind}:\n{exported}"
        );
        let has_sample = has_line(&format!("{value} ")) || has_line(&format!("{value}{{"));
        assert!(has_sample, "metric {name} has no sample:\n{exported}");
    }
}
