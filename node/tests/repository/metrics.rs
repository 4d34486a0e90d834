//! Checks that every metric in the workspace is listed in `docs/reference/metrics.md` and follows
//! the naming rule.

use std::{collections::BTreeSet, fs, path::Path};

/// The crate folders to search for metrics. The last path segment is the crate's name in its metric
/// prefix.
const CRATES: [&str; 16] = [
    "api/frontends/admin",
    "api/frontends/mesh",
    "api/frontends/mosa",
    "api/frontends/mosaic",
    "api/frontends/web",
    "api/http/egress",
    "api/http/push",
    "api/http/server",
    "api/http/websocket",
    "cluster",
    "cluster/api",
    "node",
    "storage",
    "transport",
    "util/cache",
    "util/tasks",
];
const METRICS_REFERENCE: &str = include_str!("../../../docs/reference/metrics.md");

/// Returns every string literal in `source` that is a metric name.
fn metric_names(source: &str) -> Vec<String> {
    let parts: Vec<&str> = source.split('"').collect();
    let is_name = |part: &&&str| {
        part.starts_with("heliograph_")
            && part.matches('_').count() >= 2
            && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_')
    };
    parts.iter().filter(is_name).map(|part| (*part).to_owned()).collect()
}

fn collect_metric_names(dir: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() {
            collect_metric_names(&path, found);
        } else if name.ends_with(".rs") && !name.contains("test") {
            found.extend(metric_names(&fs::read_to_string(&path).unwrap()));
        }
    }
}

fn crate_metrics(crate_name: &str) -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut found = BTreeSet::new();
    collect_metric_names(&root.join(crate_name).join("src"), &mut found);
    found
}

#[test]
fn metrics_reference_matches_source_code() {
    let exported: BTreeSet<String> = CRATES.into_iter().flat_map(crate_metrics).collect();
    assert!(exported.len() > 30, "{exported:?}");
    let rows =
        METRICS_REFERENCE.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    // The `process_` metrics come from a library.
    let rows = rows.filter(|name| !name.starts_with("process_"));
    let documented: BTreeSet<String> = rows.map(str::to_owned).collect();
    let missing: Vec<_> = exported.difference(&documented).collect();
    let stale: Vec<_> = documented.difference(&exported).collect();
    assert!(
        missing.is_empty() && stale.is_empty(),
        "undocumented metrics: {missing:#?}\ndocumented but not in the source: {stale:#?}"
    );
}

#[test]
fn metrics_are_named_after_their_crate() {
    for folder in CRATES {
        let name = folder.rsplit('/').next().unwrap();
        for metric in crate_metrics(folder) {
            assert!(
                metric.starts_with(&format!("heliograph_{name}_")),
                "{metric} should start with heliograph_{name}_"
            );
        }
    }
}

#[test]
fn metric_names_are_extracted_from_source() {
    let source =
        r#"counter!("heliograph_a_b_total"); filter("heliograph_cluster=debug"); "heliograph_x""#;
    assert_eq!(metric_names(source), ["heliograph_a_b_total"]);
}
