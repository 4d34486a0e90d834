//! Tests shard splits on real nodes.

use std::{fs, time::Duration};

use crate::support::{self, DevCluster, GROUPS, cluster_json, utf8};

/// Nodes elect a leader for a leaderless group after 500 ms at the earliest. A faster election
/// proves that the new shard did not wait for that fallback.
const FALLBACK_DELAY: Duration = Duration::from_millis(500);
const SPLITS: usize = 4;

#[test]
#[ignore = "slow"]
fn new_shard_elects_its_leader_without_waiting_for_the_fallback() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start(dir.path(), 3);
    dev.wait_until_ready();
    let cluster = |args: &[&str]| {
        let data_dir = ["--data-dir", dir.path().to_str().unwrap()];
        let output = support::heliograph(&[&["cluster"], args, &data_dir].concat());
        assert!(output.status.success(), "{}", utf8(&output.stderr));
        output
    };
    for shard in 0..SPLITS {
        cluster(&["split", &shard.to_string(), "--wait"]);
    }
    let status = cluster_json(&cluster(&["status", "--output", "json"]));
    assert_eq!(status["groups"].as_array().unwrap().len(), GROUPS + SPLITS);

    let log = fs::read_to_string(dir.path().join("node-1/log")).unwrap();
    let time_of = |text: &str| {
        let line = log.lines().find(|line| line.contains(text)).unwrap();
        humantime::parse_rfc3339(line.split(' ').next().unwrap()).unwrap()
    };
    let pauses = Vec::from_iter((GROUPS..GROUPS + SPLITS).map(|group| {
        let created = time_of(&format!(" child={}", group - 1));
        time_of(&format!("has a new leader group={group} ")).duration_since(created).unwrap()
    }));
    // Allow one slow election, because the machine may be busy.
    assert!(pauses.iter().filter(|pause| **pause >= FALLBACK_DELAY).count() <= 1, "{pauses:?}");
}
