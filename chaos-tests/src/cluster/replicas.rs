//! What each node's replicas hold: compared after everybody has caught up.

use std::{collections::BTreeMap, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, metric_sum};
use crate::wire::RestClient;

/// How long replicas may take to catch up once nothing is sent any more.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two looks; the gauge that is looked at is renewed every half second.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long nodes may take to read everything on their disks.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(300);
/// How long one question may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How often in turn all nodes must say the same: half a second is the gauge's own pace.
const REQUIRED_STABLE_POLLS: u32 = 6;
/// How many nodes hold a group.
const REPLICATION_FACTOR: usize = 3;
/// The sum of what a node's replicas have applied.
const APPLIED_ENTRIES_METRIC: &str = "heliograph_cluster_applied_entries";
/// For how long a node has not read everything on its disk.
const SCRUB_AGE_METRIC: &str = "heliograph_cluster_scrub_pass_age_seconds";

/// One replica, as `heliograph state-digest` tells it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ReplicaDigest {
    /// Its group.
    pub group: u32,
    /// The last entry in it.
    pub applied_index: u64,
    /// What it says of devices and mailboxes.
    pub digest: String,
    /// How many blobs it holds; builds to compare with may not say.
    #[serde(default)]
    pub blobs: u64,
    /// How many of them are not whole on its node's disk.
    #[serde(default)]
    #[serde(rename = "lacking")]
    pub missing_blobs: u64,
}

/// How often replicas are read of which one stopped before it had what another one has.
const MAX_READ_ATTEMPTS: usize = 3;

/// Whether a replica differs from another one of its group that has applied more or less, and none from one that has
/// applied as much: that would be worse.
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

/// The groups to be read again: a replica is behind, or lacks what it fetches within a second or two.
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
    /// How long it took, from now, until all nodes had applied everything. Nothing may be sent
    /// meanwhile.
    ///
    /// # Errors
    /// When they do not catch up in time.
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
            // Where every node holds every group all say the same; where not, each says what it has
            // said before, and whoever lags for good is found when replicas are compared.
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
                "the nodes have not caught up: {previous:?} entries applied"
            );
            sleep(POLL_INTERVAL).await;
        }
        Ok(stable_since.duration_since(started_at))
    }

    /// Waits until each of these nodes has read everything on its disk once from now on, and so has found what is damaged.
    ///
    /// # Errors
    /// When that takes too long.
    pub async fn wait_for_scrub(&self, nodes: &[u16]) -> Result<()> {
        let deadline = Instant::now() + SCRUB_TIMEOUT;
        for node in self.nodes().iter().filter(|node| nodes.contains(&node.id)) {
            let mut client = self.endpoint(node).rest_client(None);
            let (mut finished_passes, mut age) = (0, 0.0);
            // One that is under way now has read a part before.
            while finished_passes < 2 {
                ensure!(Instant::now() < deadline, "node {} has not read its disk", node.id);
                let current_age = fetch_metric(&mut client, SCRUB_AGE_METRIC).await?;
                finished_passes += u32::from(current_age < age);
                age = current_age;
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Stops all nodes cleanly, compares what is on their disks, and starts them again. Answers how
    /// many replicas were compared.
    ///
    /// # Errors
    /// When a replica differs from another one of its group, or a node does not stop or start.
    pub async fn compare_replicas(&mut self) -> Result<usize> {
        let ids = self.ids();
        let mut groups: BTreeMap<u32, Vec<(u16, ReplicaDigest)>> = BTreeMap::new();
        for (id, replica) in self.read_replicas().await? {
            groups.entry(replica.group).or_default().push((id, replica));
        }
        let mut compared = 0;
        for (group, replicas) in &groups {
            let (_, first) = &replicas[0];
            let digests_match = replicas.iter().all(|(_, replica)| replica.digest == first.digest);
            ensure!(digests_match, "the replicas of group {group} differ: {replicas:?}");
            ensure!(replicas.len() == ids.len(), "group {group} is not everywhere: {replicas:?}");
            let has_all_blobs = replicas.iter().all(|(_, replica)| replica.missing_blobs == 0);
            ensure!(has_all_blobs, "blobs of group {group} are not whole everywhere: {replicas:?}");
            compared += replicas.len();
        }
        ensure!(compared > 0, "there are no replicas");
        self.start_nodes(&ids).await?;
        Ok(compared)
    }

    /// Waits until all nodes have caught up, stops them cleanly, and reads from their disks what
    /// each replica holds.
    ///
    /// # Errors
    /// When they do not catch up, or a node does not stop.
    pub async fn read_replicas(&mut self) -> Result<Vec<(u16, ReplicaDigest)>> {
        let mut replicas = self.stop_and_read().await?;
        for _ in 1..MAX_READ_ATTEMPTS {
            let pending_groups = groups_to_reread(&replicas);
            if pending_groups.is_empty() {
                break;
            }
            // Something became due while they stopped, and not all had applied it: now they do.
            let ids = self.ids();
            self.start_nodes(&ids).await?;
            // Of many groups some are always at work: those that were read at rest stay as they were.
            replicas.retain(|(_, replica)| !pending_groups.contains(&replica.group));
            let reread = self.stop_and_read().await?.into_iter();
            replicas.extend(reread.filter(|(_, replica)| pending_groups.contains(&replica.group)));
        }
        Ok(replicas)
    }

    async fn stop_and_read(&mut self) -> Result<Vec<(u16, ReplicaDigest)>> {
        let caught_up = self.wait_caught_up().await;
        // Where nodes hold different groups that shows no more than that nothing happens, and
        // after a long run something may become due each second.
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

    /// What is on the disk of node `id`, which was stopped cleanly.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn read_digests(&self, id: u16) -> Result<Vec<ReplicaDigest>> {
        let mut command = Command::new(self.initial_binary()?);
        let output = command.arg("state-digest").arg(&self.node(id)?.data_dir).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "state-digest of node {id}: {stderr}");
        let text = String::from_utf8(output.stdout)?;
        text.lines().map(|line| serde_json::from_str(line).context("a replica")).collect()
    }
}

async fn fetch_metric(client: &mut RestClient, name: &str) -> Result<f64> {
    let response = client.get("/metrics", REQUEST_TIMEOUT).await?;
    let text = response.body.as_str().context("metrics are text")?;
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
