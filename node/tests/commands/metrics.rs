//! What a node that has just begun exports, against `docs/reference/metrics.md`.

use serde_json::Value;

use crate::support::{self, HttpNode};

const REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");

/// Name and kind of every metric that is documented.
fn documented() -> Vec<(&'static str, &'static str)> {
    let rows = REFERENCE.lines().filter_map(|line| line.strip_prefix("| `heliograph_"));
    let row = |row: &'static str| {
        let (name, rest) = row.split_once("` | ").unwrap();
        (name, rest.split_once(" | ").unwrap().0)
    };
    rows.map(row).collect()
}

#[test]
fn every_documented_metric_is_there_before_its_first_event() {
    let dir = tempfile::tempdir().unwrap();
    support::init_tls(dir.path());
    let url = format!("127.0.0.1:{}", support::free_port());
    let [mqtt, mosaic] = [(); 2].map(|()| format!("127.0.0.1:{}", support::free_port()));
    let sections = format!(
        "[client]\nlisten = \"{url}\"\ntls = \"off\"\n[mesh]\nlisten = \"{mqtt}\"\n\
         [mosaic]\nlisten = \"{mosaic}\"\n"
    );
    let mut node = support::serve_alone(dir.path(), "replicas = 1\nshards = 1", &sections);
    let port = HttpNode::new(&format!("http://{url}"));
    let told = support::within(60, || match port.get("/metrics", "") {
        Some((200, Value::String(text))) => Ok(text),
        other => Err(other),
    });
    node.kill().unwrap();
    node.wait().unwrap();
    let has_day = |name: &str| told.contains(&format!("{name}_bucket{{le=\"86400\"}}"));
    assert!(has_day("heliograph_mesh_queued_seconds"), "{told}");
    assert!(!has_day("heliograph_mesh_airtime_seconds"), "{told}");
    let of_process: Vec<_> = REFERENCE.split('`').filter(|it| it.starts_with("process_")).collect();
    assert!(of_process.len() > 5, "{of_process:?}");
    for name in of_process {
        assert!(told.contains(&format!("\n{name} ")), "no value of {name}:\n{told}");
    }
    let documented = documented();
    assert!(documented.len() > 80, "{documented:?}");
    for (name, kind) in documented {
        let name = format!("heliograph_{name}");
        let value = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        let has = |start: &str| told.lines().any(|line| line.starts_with(start));
        assert!(has(&format!("# HELP {name} ")), "no help for {name}:\n{told}");
        assert!(has(&format!("# TYPE {name} {kind}")), "{name} is no {kind}:\n{told}");
        let is_there = has(&format!("{value} ")) || has(&format!("{value}{{"));
        assert!(is_there, "no value of {name}:\n{told}");
    }
}
