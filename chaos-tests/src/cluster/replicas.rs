//! Reads and compares the state of all replicas after they have caught up.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, metric_sum};
use crate::{text, wire::RestClient};

/// Maximum time for replicas to catch up after traffic has stopped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between polls of the metric that counts a node's applied log entries. Nodes update
/// that metric every 500 ms.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for nodes to verify the checksums of all data on their disks (a scrub pass).
const SCRUB_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout of one `/metrics` request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A node counts as caught up only if its number of applied log entries stays the same for this
/// many consecutive polls. Together, the polls must take more than 500 ms, because nodes update
/// that metric only every 500 ms.
const REQUIRED_STABLE_POLLS: u32 = 6;
/// The number of replicas of each group.
const REPLICATION_FACTOR: usize = 3;
/// The metric for the total number of log entries that a node's replicas have applied.
const APPLIED_ENTRIES_METRIC: &str = "heliograph_cluster_applied_entries";
/// The metric for the time since a node last completed a scrub pass.
const SCRUB_AGE_METRIC: &str = "heliograph_cluster_scrub_pass_age_seconds";

/// The state of one replica, as printed by `heliograph state-digest`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ReplicaDigest {
    /// The replica's Raft group.
    pub group: u32,
    /// The index of the last applied log entry.
    pub applied_index: u64,
    /// The digest of the replica's devices and mailboxes.
    pub digest: String,
    /// The number of blobs (large data stored outside the Raft log) that the replica refers to. It
    /// is 0 if an older build does not report this number.
    #[serde(default)]
    pub blobs: u64,
    /// The number of blobs (large data stored outside the Raft log) that the replica refers to, but
    /// that are missing or incomplete on the node's disk.
    #[serde(default)]
    #[serde(rename = "lacking")]
    pub missing_blobs: u64,
}

/// The maximum number of attempts to read the replicas' state from disk. Another attempt is needed
/// if a replica was behind the others when its node stopped.
const MAX_READ_ATTEMPTS: usize = 3;

/// Returns `true` if replicas of a Raft group have different digests only because some replicas are
/// behind.
///
/// Returns `false` if all digests match. Also returns `false` if two replicas differ at the same
/// applied index, because those replicas have diverged.
fn differs_only_by_lag(replicas: &[(u16, ReplicaDigest)]) -> bool {
    let pairs = replicas.iter().enumerate().flat_map(|(index, (_, replica))| {
        replicas[index + 1..].iter().map(move |(_, other)| (replica, other))
    });
    let differing: Vec<_> = pairs
        .filter(|(replica, other)| replica.group == other.group && replica.digest != other.digest)
        .collect();
    let is_lagging = |(replica, other): &(&ReplicaDigest, &ReplicaDigest)| {
        replica.applied_index != other.applied_index
    };
    !differing.is_empty() && differing.iter().all(is_lagging)
}

/// Returns the Raft groups whose state should be read from disk again, because a replica was behind
/// the others or lacked blobs (large data stored outside the Raft log). Both conditions can be
/// temporary. For example, a running replica fetches missing blobs within about 2 s.
fn groups_to_reread(replicas: &[(u16, ReplicaDigest)]) -> Vec<u32> {
    let mut groups: BTreeMap<u32, Vec<(u16, ReplicaDigest)>> = BTreeMap::new();
    for entry in replicas {
        groups.entry(entry.1.group).or_default().push(entry.clone());
    }
    groups.retain(|_, members| {
        differs_only_by_lag(members) || members.iter().any(|(_, replica)| replica.missing_blobs > 0)
    });
    groups.into_keys().collect()
}

impl LocalCluster {
    /// Waits until all nodes have applied all log entries, and returns how long that took. Traffic
    /// must be stopped first.
    ///
    /// # Errors
    /// Returns an error if the nodes do not catch up in time.
    pub async fn wait_caught_up(&self) -> Result<Duration> {
        let started_at = Instant::now();
        let mut stable_polls = 0;
        let mut stable_since = started_at;
        let mut previous = Vec::new();
        while stable_polls < REQUIRED_STABLE_POLLS {
            let mut applied = Vec::new();
            for node in self.nodes() {
                let applied_entries = fetch_metric(
                    &mut self.endpoint(node).rest_client(None),
                    APPLIED_ENTRIES_METRIC,
                )
                .await;
                applied.push(applied_entries.ok().map(|entries| entries as u64));
            }
            // If every node hosts every Raft group, all nodes must report the same number of
            // applied log entries. Otherwise, each node's number only has to stop changing. If a
            // replica never catches up, the later comparison of state digests detects it.
            let is_fully_replicated = self.nodes().len() <= REPLICATION_FACTOR;
            let is_stable = applied.iter().all(Option::is_some)
                && applied == previous
                && (!is_fully_replicated || applied.iter().all(|node| *node == applied[0]));
            previous = applied;
            if !is_stable {
                stable_polls = 0;
                stable_since = Instant::now();
            } else {
                stable_polls += 1;
            }
            let elapsed = started_at.elapsed();
            ensure!(
                elapsed < CATCH_UP_TIMEOUT,
                "the nodes did not catch up in time, applied entries: {}",
                text::list(
                    previous
                        .iter()
                        .map(|count| count.map_or("unknown".to_owned(), |count| count.to_string()))
                )
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(stable_since.duration_since(started_at))
    }

    /// Waits until each given node has verified the checksums of all its stored data (a scrub
    /// pass). By then, the node has found any corruption on its disk.
    ///
    /// # Errors
    /// Returns an error if the scrub takes too long or a node's metrics are unavailable.
    pub async fn wait_for_scrub(&self, nodes: &[u16]) -> Result<()> {
        let deadline = Instant::now() + SCRUB_TIMEOUT;
        let nodes = self.nodes().iter().filter(|node| nodes.contains(&node.id));
        let waits = nodes.map(|node| async move {
            let mut client = self.endpoint(node).rest_client(None);
            let (mut finished_passes, mut age) = (0, 0.0);
            // Wait until the node has verified all its data twice. One pass is not enough, because
            // the current pass started before this call and may have missed recent corruption.
            while finished_passes < 2 {
                ensure!(
                    Instant::now() < deadline,
                    "node {} did not complete a scrub pass in time",
                    node.id
                );
                let current_age = fetch_metric(&mut client, SCRUB_AGE_METRIC).await?;
                finished_passes += u32::from(current_age < age);
                age = current_age;
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        });
        try_join_all(waits).await.map(drop)
    }

    /// Gracefully stops all nodes, compares the replicas on their disks and restarts the nodes.
    /// Returns the number of replicas compared.
    ///
    /// # Errors
    /// Returns an error if replicas have diverged or are incomplete, or if a node fails to stop or
    /// start.
    pub async fn compare_replicas(&mut self) -> Result<usize> {
        let ids = self.ids();
        let mut groups: BTreeMap<u32, Vec<(u16, ReplicaDigest)>> = BTreeMap::new();
        for (id, replica) in self.read_replicas().await? {
            groups.entry(replica.group).or_default().push((id, replica));
        }
        let mut compared = 0;
        for (group, replicas) in &groups {
            let (_, first) = &replicas[0];
            let found = text::list(replicas.iter().map(|(node, replica)| {
                let ReplicaDigest { digest, applied_index, missing_blobs, .. } = replica;
                format!("node {node} ({digest} at {applied_index}, {missing_blobs} missing blobs)")
            }));
            let digests_match = replicas.iter().all(|(_, replica)| replica.digest == first.digest);
            ensure!(digests_match, "the replicas of group {group} have diverged: {found}");
            ensure!(
                replicas.len() == ids.len(),
                "group {group} does not have a replica on every node: {found}"
            );
            let has_all_blobs = replicas.iter().all(|(_, replica)| replica.missing_blobs == 0);
            ensure!(has_all_blobs, "a replica of group {group} is missing blobs: {found}");
            compared += replicas.len();
        }
        ensure!(compared > 0, "found no replicas to compare");
        self.start_nodes(&ids).await?;
        Ok(compared)
    }

    /// Waits until all nodes have caught up, stops them gracefully and reads the digest of each
    /// replica from disk.
    ///
    /// # Errors
    /// Returns an error if the nodes do not catch up or a node fails to stop.
    pub async fn read_replicas(&mut self) -> Result<Vec<(u16, ReplicaDigest)>> {
        let mut replicas = self.stop_and_read().await?;
        for _ in 1..MAX_READ_ATTEMPTS {
            let pending_groups = groups_to_reread(&replicas);
            if pending_groups.is_empty() {
                break;
            }
            // A timer added a log entry while the nodes were shutting down, and some replicas did
            // not receive it. Restart the nodes so that those replicas catch up.
            let ids = self.ids();
            self.start_nodes(&ids).await?;
            // Keep the digests of the Raft groups whose replicas already matched, and read only the
            // other groups again. In a cluster with many groups, some group is always writing. So
            // the replicas of all groups would never match in the same attempt.
            replicas.retain(|(_, replica)| !pending_groups.contains(&replica.group));
            let reread = self.stop_and_read().await?.into_iter();
            replicas.extend(reread.filter(|(_, replica)| pending_groups.contains(&replica.group)));
        }
        Ok(replicas)
    }

    async fn stop_and_read(&mut self) -> Result<Vec<(u16, ReplicaDigest)>> {
        let caught_up = self.wait_caught_up().await;
        // If the nodes host different Raft groups, `wait_caught_up` succeeds only when the cluster
        // is idle. After a long run, the cluster may never be idle, because a timer may add a log
        // entry every second. So require success only if every node hosts every group.
        if self.nodes().len() <= REPLICATION_FACTOR {
            caught_up?;
        }
        let ids = self.ids();
        self.terminate(&ids).await?;
        let mut replicas = Vec::new();
        for id in ids {
            replicas.extend(self.read_digests(id)?.into_iter().map(|replica| (id, replica)));
        }
        Ok(replicas)
    }

    /// Reads the replica digests from the disk of node `id`, which must have been stopped
    /// gracefully.
    ///
    /// # Errors
    /// Returns an error if `heliograph state-digest` fails or its output cannot be parsed.
    pub fn read_digests(&self, id: u16) -> Result<Vec<ReplicaDigest>> {
        let mut command = self.command_on_disk(id, &self.initial_binary()?);
        let output = command.arg("state-digest").arg(&self.node(id)?.data_dir).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`state-digest` failed for node {id}: {stderr}");
        let text = String::from_utf8(output.stdout)?;
        text.lines()
            .map(|line| {
                serde_json::from_str(line).context("cannot parse a line of `state-digest` output")
            })
            .collect()
    }
}

async fn fetch_metric(client: &mut RestClient, name: &str) -> Result<f64> {
    let response = client.get("/metrics", REQUEST_TIMEOUT).await?;
    let text = response.body.as_str().context("the /metrics response is not text")?;
    metric_sum(text, name).context("the metric is missing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_diverged_at_same_index_is_not_reread() {
        let digests =
            [(1, 5, "a"), (1, 6, "b"), (2, 5, "a"), (2, 5, "b"), (3, 5, "a"), (3, 5, "a")];
        let digests = digests.map(|(group, applied_index, digest)| {
            (
                1,
                ReplicaDigest {
                    group,
                    applied_index,
                    digest: digest.into(),
                    blobs: 0,
                    missing_blobs: 0,
                },
            )
        });
        assert_eq!(groups_to_reread(&digests), [1]);
    }

    #[test]
    fn lagging_replica_is_distinguished_from_diverged_replica() {
        let replica = |applied_index, digest: &str| {
            let digest = digest.to_owned();
            (1, ReplicaDigest { group: 12, applied_index, digest, blobs: 0, missing_blobs: 0 })
        };
        assert!(!differs_only_by_lag(&[replica(81, "a"), replica(80, "a")]));
        assert!(differs_only_by_lag(&[replica(81, "a"), replica(79, "b"), replica(80, "a")]));
        assert!(!differs_only_by_lag(&[replica(81, "a"), replica(79, "b"), replica(79, "c")]));
    }
}
