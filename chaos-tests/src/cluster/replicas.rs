//! What each node's replicas hold: compared after everybody has caught up.

use std::{collections::BTreeMap, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, metric_sum};
use crate::wire::Rest;

/// How long replicas may take to catch up once nothing is sent any more.
const CATCH_UP: Duration = Duration::from_secs(60);
/// Between two looks; the gauge that is looked at is renewed every half second.
const POLL: Duration = Duration::from_millis(200);
/// How long nodes may take to read everything on their disks.
const READ_ALL: Duration = Duration::from_secs(300);
/// How long one question may take.
const QUESTION: Duration = Duration::from_secs(5);
/// How often in turn all nodes must say the same: half a second is the gauge's own pace.
const AGREEMENTS: u32 = 6;
/// How many nodes hold a group.
const REPLICAS: usize = 3;
/// The sum of what a node's replicas have applied.
const APPLIED: &str = "heliograph_cluster_applied_entries";
/// For how long a node has not read everything on its disk.
const READ_AGE: &str = "heliograph_cluster_scrub_pass_age_seconds";

/// One replica, as `heliograph state-digest` tells it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Replica {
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
    pub lacking: u64,
}

/// How often replicas are read of which one stopped before it had what another one has.
const ROUNDS: usize = 3;

/// Whether a replica differs from another one of its group that has applied more or less, and none from one that has
/// applied as much: that would be worse.
fn is_behind(replicas: &[(u16, Replica)]) -> bool {
    let pairs = replicas
        .iter()
        .enumerate()
        .flat_map(|(at, (_, one))| replicas[at + 1..].iter().map(move |(_, other)| (one, other)));
    let differing: Vec<_> = pairs
        .filter(|(one, other)| one.group == other.group && one.digest != other.digest)
        .collect();
    let is_behind = |(one, other): &(&Replica, &Replica)| one.applied_index != other.applied_index;
    !differing.is_empty() && differing.iter().all(is_behind)
}

/// The groups to be read again: a replica is behind, or lacks what it fetches within a second or two.
fn unsettled(replicas: &[(u16, Replica)]) -> Vec<u32> {
    let mut groups: BTreeMap<u32, Vec<(u16, Replica)>> = BTreeMap::new();
    for read in replicas {
        groups.entry(read.1.group).or_default().push(read.clone());
    }
    groups.retain(|_, all| is_behind(all) || all.iter().any(|(_, one)| one.lacking > 0));
    groups.into_keys().collect()
}

impl LocalCluster {
    /// How long it took, from now, until all nodes had applied everything. Nothing may be sent
    /// meanwhile.
    ///
    /// # Errors
    /// When they do not catch up in time.
    pub async fn caught_up(&self) -> Result<Duration> {
        let began = Instant::now();
        let mut agreed = 0;
        let mut since = began;
        let mut before = Vec::new();
        while agreed < AGREEMENTS {
            let mut applied = Vec::new();
            for node in self.nodes() {
                let applied_entries = metric(&mut self.door(node).rest(None), APPLIED).await;
                applied.push(applied_entries.ok().map(|entries| entries as u64));
            }
            // Where every node holds every group all say the same; where not, each says what it has
            // said before, and whoever lags for good is found when replicas are compared.
            let is_everywhere = self.nodes().len() <= REPLICAS;
            let same = applied.iter().all(Option::is_some)
                && applied == before
                && (!is_everywhere || applied.iter().all(|node| *node == applied[0]));
            before = applied;
            if !same {
                agreed = 0;
                since = Instant::now();
            } else {
                agreed += 1;
            }
            let waited = began.elapsed();
            ensure!(waited < CATCH_UP, "the nodes have not caught up: {before:?} entries applied");
            sleep(POLL).await;
        }
        Ok(since.duration_since(began))
    }

    /// Waits until each of these nodes has read everything on its disk once from now on, and so has found what is damaged.
    ///
    /// # Errors
    /// When that takes too long.
    pub async fn read_all(&self, nodes: &[u16]) -> Result<()> {
        let until = Instant::now() + READ_ALL;
        for node in self.nodes().iter().filter(|node| nodes.contains(&node.id)) {
            let mut rest = self.door(node).rest(None);
            let (mut ends, mut age) = (0, 0.0);
            // One that is under way now has read a part before.
            while ends < 2 {
                ensure!(Instant::now() < until, "node {} has not read its disk", node.id);
                let now = metric(&mut rest, READ_AGE).await?;
                ends += u32::from(now < age);
                age = now;
                sleep(POLL).await;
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
        let mut groups: BTreeMap<u32, Vec<(u16, Replica)>> = BTreeMap::new();
        for (id, replica) in self.read_replicas().await? {
            groups.entry(replica.group).or_default().push((id, replica));
        }
        let mut compared = 0;
        for (group, replicas) in &groups {
            let (_, first) = &replicas[0];
            let same = replicas.iter().all(|(_, replica)| replica.digest == first.digest);
            ensure!(same, "the replicas of group {group} differ: {replicas:?}");
            ensure!(replicas.len() == ids.len(), "group {group} is not everywhere: {replicas:?}");
            let is_whole = replicas.iter().all(|(_, replica)| replica.lacking == 0);
            ensure!(is_whole, "blobs of group {group} are not whole everywhere: {replicas:?}");
            compared += replicas.len();
        }
        ensure!(compared > 0, "there are no replicas");
        self.start_all(&ids).await?;
        Ok(compared)
    }

    /// Waits until all nodes have caught up, stops them cleanly, and reads from their disks what
    /// each replica holds.
    ///
    /// # Errors
    /// When they do not catch up, or a node does not stop.
    pub async fn read_replicas(&mut self) -> Result<Vec<(u16, Replica)>> {
        let mut replicas = self.stop_and_read().await?;
        for _ in 1..ROUNDS {
            let open = unsettled(&replicas);
            if open.is_empty() {
                break;
            }
            // Something became due while they stopped, and not all had applied it: now they do.
            let ids = self.ids();
            self.start_all(&ids).await?;
            // Of many groups some are always at work: those that were read at rest stay as they were.
            replicas.retain(|(_, replica)| !open.contains(&replica.group));
            let again = self.stop_and_read().await?.into_iter();
            replicas.extend(again.filter(|(_, replica)| open.contains(&replica.group)));
        }
        Ok(replicas)
    }

    async fn stop_and_read(&mut self) -> Result<Vec<(u16, Replica)>> {
        let rested = self.caught_up().await;
        // Where nodes hold different groups that shows no more than that nothing happens, and
        // after a long run something may become due each second.
        if self.nodes().len() <= REPLICAS {
            rested?;
        }
        let ids = self.ids();
        self.terminate(&ids).await?;
        let mut replicas = Vec::new();
        for id in ids {
            replicas.extend(self.digests(id)?.into_iter().map(|replica| (id, replica)));
        }
        Ok(replicas)
    }

    /// What is on the disk of node `id`, which was stopped cleanly.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn digests(&self, id: u16) -> Result<Vec<Replica>> {
        let mut command = Command::new(self.first_build()?);
        let output = command.arg("state-digest").arg(&self.node(id)?.data_dir).output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "state-digest of node {id}: {errors}");
        let text = String::from_utf8(output.stdout)?;
        text.lines().map(|line| serde_json::from_str(line).context("a replica")).collect()
    }
}

async fn metric(rest: &mut Rest, name: &str) -> Result<f64> {
    let reply = rest.get("/metrics", QUESTION).await?;
    let text = reply.body.as_str().context("metrics are text")?;
    metric_sum(text, name).context("the metric is missing")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_that_differs_at_the_same_entry_gets_no_second_reading() {
        let read = [(1, 5, "a"), (1, 6, "b"), (2, 5, "a"), (2, 5, "b"), (3, 5, "a"), (3, 5, "a")];
        let read = read.map(|(group, applied_index, digest)| {
            (1, Replica { group, applied_index, digest: digest.into(), blobs: 0, lacking: 0 })
        });
        assert_eq!(unsettled(&read), [1]);
    }

    #[test]
    fn who_stopped_sooner_is_told_from_who_went_astray() {
        let replica = |applied_index, digest: &str| {
            let digest = digest.to_owned();
            (1, Replica { group: 12, applied_index, digest, blobs: 0, lacking: 0 })
        };
        assert!(!is_behind(&[replica(81, "a"), replica(80, "a")]));
        assert!(is_behind(&[replica(81, "a"), replica(79, "b"), replica(80, "a")]));
        assert!(!is_behind(&[replica(81, "a"), replica(79, "b"), replica(79, "c")]));
    }
}
