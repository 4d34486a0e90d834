//! Tests the operator console on the admin port in a real browser.

use std::path::Path;

use crate::{
    interop::run_script,
    support::{self, DevCluster, utf8},
};

#[test]
#[ignore = "requires Chromium and Playwright"]
fn console_shows_problems_and_remedies_in_browser() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    dev.wait_until_ready();
    // The console must use the same setting names as the CLI.
    let listed =
        support::heliograph(&["cluster", "settings", "--data-dir", dir.path().to_str().unwrap()]);
    let listed = utf8(&listed.stdout);
    let names: Vec<_> =
        listed.lines().skip(1).filter_map(|line| line.split_whitespace().next()).collect();
    assert!(names.contains(&"message-size"), "{listed}");

    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../api/admin/files");
    let cluster = dir.path().join("cluster.json");
    let args = [page, cluster.to_str().unwrap(), &names.join(",")];
    let output = run_script("node", "console.mjs", &args, Path::new(""));
    assert_eq!(output, "console checks passed");
}
