//! Tests `heliograph cluster apply` against real nodes.

use std::{fs, path::Path};

use crate::support::{self, DevCluster, utf8};

/// Runs a `cluster` command, and returns its exit code and all of its output.
fn cluster(dir: &Path, args: &[&str]) -> (Option<i32>, String) {
    let data_dir = ["--data-dir", dir.to_str().unwrap()];
    let output = support::heliograph(&[&["cluster"], args, &data_dir].concat());
    (output.status.code(), utf8(&output.stdout) + &utf8(&output.stderr))
}

#[test]
#[ignore = "slow"]
fn apply_previews_rejects_stores_and_waits() {
    let (dir, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let mut dev = DevCluster::start(dir.path(), 1);
    dev.wait_until_ready();
    let apply = |document: &str, flag: &str, code: i32, expected: &str| {
        fs::write(&file, document).unwrap();
        let args = ["apply", "-f", file.path().to_str().unwrap(), flag];
        let (actual, output) = cluster(dir.path(), &args);
        assert!(actual == Some(code) && output.contains(expected), "{actual:?}: {output}");
    };
    let document = "nodes = 2\n[settings]\nfiles = false";
    apply(document, "--dry-run", 0, "settings.files  on    off");
    apply(&format!("replicas = 3\n{document}"), "--wait", 8, "3 replicas need at least 3 nodes");
    apply(document, "--wait=removed", 0, "settings.files  on    off");
    apply(document, "--timeout=1m", 0, "no changes");
    assert_eq!(cluster(dir.path(), &["set", "files", "on"]).0, Some(0));
    let (_, status) = cluster(dir.path(), &["status"]);
    for expected in ["settings.files  off      on", "waiting: node 2 must start and join"] {
        assert!(status.contains(expected), "{status}");
    }
    assert!(!status.contains("Zones"), "{status}");
    apply("nodes = 1", "--wait", 0, "done: the cluster has reached the desired state");

    // A layout that cannot survive the loss of a zone neither blocks the wait nor is unhealthy.
    apply("[zones]\n1 = 'east'", "--wait", 0, "done: the cluster has reached the desired state");
    let (code, status) = cluster(dir.path(), &["status"]);
    assert_eq!(code, Some(0), "{status}");
    for expected in ["\nZones\n", "The cluster would not survive the loss of zone east."] {
        assert!(status.contains(expected), "{status}");
    }
}
