//! Tests that a restore is not repeated after the restored cluster has taken its own backup.

use std::{fs, path::Path};

use super::backup::run_backup;
use crate::support::{BackupKey, DevCluster, heliograph, utf8};

/// Takes a backup of the cluster in `dir`, stops the cluster and deletes its node's data. Returns
/// the paths of that node's configuration and data directory.
fn back_up_and_lose(dir: &Path, to: &Path, key: &BackupKey) -> (String, String) {
    fs::remove_file(dir.join("cluster.json")).ok();
    let mut dev = DevCluster::start(dir, 1);
    let node = dev.wait_until_ready().remove(0);
    run_backup(dir, to, key);
    dev.interrupt();
    dev.wait_for_exit();
    fs::remove_dir_all(&node.data_dir).unwrap();
    (node.config, node.data_dir)
}

#[test]
#[ignore = "slow"]
fn restore_into_cluster_id_that_has_a_backup_is_refused() {
    let temp = tempfile::tempdir().unwrap();
    let path = |name: &str| temp.path().join(name);
    let text = |name: &str| path(name).display().to_string();
    let key = BackupKey::generate(temp.path());
    back_up_and_lose(&path("first"), &path("backups/monday"), &key);
    // This cluster stands for the one that was restored from Monday's backup.
    let (config, data_dir) = back_up_and_lose(&path("second"), &path("backups/friday"), &key);

    let for_node_1 = ["--config", &config, "--only-on-node", "1"];
    let restore = || {
        let from = text("backups/monday");
        let args = ["restore", "--from", &from, "--private-key-file", &key.private_file];
        heliograph(&[&args[..], &for_node_1].concat())
    };
    let check_id = |into| {
        heliograph(&[&["backup", "check-id", "--into", &text(into)][..], &for_node_1].concat())
    };
    let refused = restore();
    assert!(!refused.status.success(), "{refused:?}");
    assert!(utf8(&refused.stderr).contains(&text("backups/friday")), "{refused:?}");
    assert!(!Path::new(&data_dir).exists(), "the node should still be able to rejoin");

    fs::create_dir(path("destination")).unwrap();
    fs::rename(path("backups/friday"), path("destination/friday")).unwrap();
    let refused = check_id("destination");
    assert!(!refused.status.success(), "{refused:?}");
    assert!(utf8(&refused.stderr).contains(&text("destination/friday")), "{refused:?}");
    assert!(check_id("backups").status.success());
    assert!(restore().status.success());

    // The chart runs both commands before every start, so they must pass on a node with data.
    fs::rename(path("destination/friday"), path("backups/friday")).unwrap();
    assert!(check_id("backups").status.success() && restore().status.success());
}
