//! Checks that production code spawns tasks only through a supervisor or an owning task set.

use std::{fs, path::Path};

/// The folders that contain production code.
const FOLDERS: [&str; 5] = ["api", "cluster", "node", "storage", "transport"];
/// Code that never runs in a node, and may therefore spawn detached tasks.
const EXEMPT: [&str; 5] = [
    "api/client",
    "api/mesh/sim",
    "api/mesh/src/simulated_week",
    "cluster/testkit",
    "transport/src/sim",
];
/// The ways to spawn a task whose failure would go unnoticed.
const DETACHED_SPAWNS: [&str; 5] =
    ["tokio::spawn", "task::spawn", "runtime.spawn", "current().spawn", "spawn_local"];

/// Returns the numbers of the lines that spawn a detached task. Skips comments and the test module.
fn detached_spawns(source: &str) -> Vec<usize> {
    let code = source.split("\nmod tests {").next().unwrap();
    let is_detached = |line: &str| {
        let line = line.split("//").next().unwrap().replace("spawn_blocking", "");
        DETACHED_SPAWNS.iter().any(|spawn| line.contains(spawn))
    };
    (1..).zip(code.lines()).filter(|(_, line)| is_detached(line)).map(|(at, _)| at).collect()
}

/// Returns the numbers of the lines that start work for which no client would be charged.
fn uncharged_spawns(source: &str) -> Vec<usize> {
    let code = source.split("\nmod tests {").next().unwrap();
    let is_uncharged = |line: &str| {
        ["spawn_blocking(", "block_in_place(", "thread::spawn("].iter().any(|it| line.contains(it))
            || (line.contains("JoinSet::new") && !code.contains("cpu::inherit("))
    };
    (1..).zip(code.lines()).filter(|(_, line)| is_uncharged(line)).map(|(at, _)| at).collect()
}

/// Adds the lines that `find` reports under `path` to `found`. Returns the number of files checked.
fn check(root: &Path, path: &str, find: fn(&str) -> Vec<usize>, found: &mut Vec<String>) -> usize {
    let is_test =
        ["/tests", "tests.rs", "/examples", "/target"].iter().any(|end| path.ends_with(end));
    if is_test || EXEMPT.contains(&path) {
        return 0;
    }
    if path.ends_with(".rs") {
        let source = fs::read_to_string(root.join(path)).unwrap();
        found.extend(find(&source).iter().map(|line| format!("{path}:{line}")));
        return 1;
    }
    let entries = fs::read_dir(root.join(path)).into_iter().flatten();
    let children = entries.map(|entry| format!("{path}/{}", entry.unwrap().file_name().display()));
    children.map(|child| check(root, &child, find, found)).sum()
}

#[test]
fn production_code_spawns_no_detached_tasks() {
    let (root, mut found) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), Vec::new());
    for folder in FOLDERS {
        assert!(
            check(&root, folder, detached_spawns, &mut found) > 0,
            "{folder} should contain Rust files"
        );
    }
    assert!(found.is_empty(), "spawn these tasks with heliograph_tasks::Supervisor: {found:#?}");
}

#[test]
fn frontends_start_no_work_outside_the_cpu_budget() {
    let (root, mut found) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), Vec::new());
    check(&root, "api", uncharged_spawns, &mut found);
    // The bridge is a separate program.
    found.retain(|place| !place.starts_with("api/mesh/bridge/"));
    found.sort();
    let files: Vec<_> = found.iter().filter_map(|place| place.split(':').next()).collect();
    // A node joins the DHT only once, and the other file implements the budget.
    let expected = ["api/mosaic/src/dht/client.rs", "api/server/src/limits/cpu/blocking.rs"];
    assert_eq!(files, expected, "use `cpu::run_blocking` or `cpu::inherit`: {found:#?}");
}

#[test]
fn detached_spawns_are_found_only_in_code() {
    let source = "tokio::spawn(a);\n// tokio::spawn(b);\ntokio::task::spawn_blocking(c);\n\
                  tasks.spawn(\"name\", d);\ntask::spawn(e);\nmod tests {\ntokio::spawn(f);";
    assert_eq!(detached_spawns(source), [1, 5]);
}
