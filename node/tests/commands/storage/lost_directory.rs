//! Tests a node whose data directory is not where the configuration says.

use std::fs;

use heliograph_testkit::{eventually_blocking, secs};

use super::backup::{fetch_pending, send};
use crate::node_process::SingleNode;

/// Starts a node that has accepted the message `m1` for Alice. Also returns Alice's API key.
fn start_with_message() -> (SingleNode, String) {
    let node = SingleNode::start("shards = 1", "");
    let alice = node.client.register("alice");
    eventually_blocking(secs(60), || send(&node.client, &alice, "alice", "m1").ok_or(()));
    (node, alice)
}

/// Moves the data directory to `old`, and puts the directory `new` in its place.
fn swap_data_dir(node: &SingleNode, old: &str, new: &str) {
    let [data, old, new] = ["data", old, new].map(|name| node.dir.path().join(name));
    fs::create_dir_all(&new).unwrap();
    fs::rename(&data, old).unwrap();
    fs::rename(new, data).unwrap();
}

#[test]
#[ignore = "slow"]
fn node_without_its_volume_creates_no_cluster() {
    let (mut node, alice) = start_with_message();
    let marker = node.dir.path().join("data/new-cluster");
    eventually_blocking(secs(60), || if marker.exists() { Err("marker exists") } else { Ok(()) });
    node.process.stop();

    swap_data_dir(&node, "real", "empty");
    node.process.restart();
    node.process.wait_for_log("the data directory is empty");
    assert_eq!(node.client.get("/readyz", "").unwrap().0, 503);
    node.process.kill();

    swap_data_dir(&node, "empty", "real");
    node.process.restart();
    assert_eq!(fetch_pending(&node.client, "alice", &alice).len(), 1);
}

#[test]
#[ignore = "slow"]
fn running_node_accepts_nothing_until_its_data_directory_returns() {
    let (node, alice) = start_with_message();
    swap_data_dir(&node, "real", "empty");
    assert_eq!(send(&node.client, &alice, "alice", "m2"), None);
    node.process.wait_for_log("the node's files were deleted or moved");

    swap_data_dir(&node, "empty", "real");
    node.process.wait_for_log("disk recovered, restarting");
    assert_eq!(fetch_pending(&node.client, "alice", &alice)[0].0, "m1");
}

#[test]
#[ignore = "slow"]
fn lost_keys_are_reported_as_drift_and_written_again_at_shutdown() {
    let (mut node, alice) = start_with_message();
    let keys = node.dir.path().join("data/keys");
    fs::remove_dir_all(&keys).unwrap();
    node.process.wait_for_log("could not read its data after a restart");
    node.process.wait_for_log("config-drift");

    fs::create_dir(&keys).unwrap();
    node.process.stop();
    node.process.restart();
    assert_eq!(fetch_pending(&node.client, "alice", &alice).len(), 1);
}
