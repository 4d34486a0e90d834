//! Causes the incident that each recovery guide starts from.
//!
//! An incident that destroys accepted writes records the period in which they were accepted, as
//! [`Operation::AtRisk`]. All other writes remain on some disk.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, RECOVERY_TIMEOUT};
use crate::{
    cluster::{Discovery, LocalCluster},
    faults::Guide,
    history::{NEMESIS_PROCESS, Operation, Phase},
    recorder::Recorder,
};

/// The time for which clients write in each phase of an incident. It covers an election, so that
/// every shard accepts some writes.
const TRAFFIC_TIME: Duration = Duration::from_secs(5);
/// The time that clients get to record the responses which a node sent just before it was killed.
const RESPONSE_DELAY: Duration = Duration::from_secs(1);

/// One occurrence of an incident.
#[derive(Clone, Copy, Debug)]
pub(super) struct Incident {
    /// Identifies the incident within the run.
    pub(super) number: u32,
    pub(super) guide: Guide,
    /// The nodes, in the order that [`Guide::steps`] expects.
    pub(super) nodes: [u16; 3],
}

impl Incident {
    /// Damages a healthy cluster. Returns the nodes whose disks hold nothing of value afterward.
    pub(super) async fn cause(
        self,
        cluster: &mut LocalCluster,
        recorder: &Recorder,
    ) -> Result<Vec<u16>> {
        let [a, b, c] = self.nodes;
        let worthless = match self.guide {
            Guide::LostNode => {
                cluster.kill(&[a]).await?;
                cluster.wipe_disk(a)?;
                vec![a]
            }
            Guide::LostQuorum => {
                self.record_risk(recorder, Phase::Invoke);
                wait_for_replication(cluster, a).await?;
                cluster.kill(&[a]).await?;
                self.kill_after_traffic(cluster, &[b, c], recorder).await?;
                [b, c].into_iter().try_for_each(|node| cluster.wipe_disk(node))?;
                cluster.restart(&[a])?;
                vec![b, c]
            }
            // One server keeps its old data, which the operator must move away.
            Guide::RestoreBackup => {
                self.record_risk(recorder, Phase::Invoke);
                cluster.back_up().await?;
                self.kill_after_traffic(cluster, &self.nodes, recorder).await?;
                [a, b].into_iter().try_for_each(|node| cluster.wipe_disk(node))?;
                self.nodes.to_vec()
            }
            Guide::Salvage => {
                self.put_back_old_disk(cluster, recorder).await?;
                Vec::new()
            }
            Guide::RemoveNode => Vec::new(),
            Guide::GrowOneServer => {
                shrink_to_one_server(cluster, self.nodes).await?;
                vec![b, c]
            }
        };
        Ok(worthless)
    }

    fn record_risk(self, recorder: &Recorder, phase: Phase) {
        recorder.record(NEMESIS_PROCESS, phase, Operation::AtRisk { incident: self.number });
    }

    /// Lets clients write, and then kills the last running nodes.
    async fn kill_after_traffic(
        self,
        cluster: &mut LocalCluster,
        nodes: &[u16],
        recorder: &Recorder,
    ) -> Result<()> {
        sleep(TRAFFIC_TIME).await;
        cluster.kill(nodes).await?;
        sleep(RESPONSE_DELAY).await;
        self.record_risk(recorder, Phase::Ok);
        Ok(())
    }

    /// Makes a majority forget some writes, and waits until the only node that has them notices.
    async fn put_back_old_disk(
        self,
        cluster: &mut LocalCluster,
        recorder: &Recorder,
    ) -> Result<()> {
        let [keeper, rolled_back, absent] = self.nodes;
        // The absent node stops first, so that it cannot detect the old disk later.
        cluster.stop_node(absent).await?;
        self.record_risk(recorder, Phase::Invoke);
        cluster.kill(&[rolled_back]).await?;
        cluster.snapshot_disk(rolled_back)?;
        cluster.start_nodes(&[rolled_back]).await?;
        self.kill_after_traffic(cluster, &[keeper, rolled_back], recorder).await?;
        cluster.restore_disk(rolled_back)?;
        cluster.start_nodes(&[rolled_back, absent]).await?;
        sleep(TRAFFIC_TIME).await;
        cluster.start_nodes(&[keeper]).await?;
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        while !cluster.raw_status(keeper).await.to_string().contains("replica-diverged") {
            ensure!(Instant::now() < deadline, "node {keeper} did not report a diverged replica");
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Waits until `node` has every write that was accepted before this call.
async fn wait_for_replication(cluster: &LocalCluster, node: u16) -> Result<()> {
    // A replica fetches the large messages that it lacks within about 2 s.
    sleep(TRAFFIC_TIME).await;
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let mut current = BTreeSet::new();
    loop {
        let status = cluster.raw_status(node).await;
        let groups = status["groups"].as_array().context("the status lists no groups")?;
        let is_current = |group: &&Value| {
            let mut followers = group["followers"].as_array().into_iter().flatten();
            group["leader"] == node
                || followers.any(|lag| lag["replica"]["node"] == node && lag["behind_entries"] == 0)
        };
        current.extend(groups.iter().filter(is_current).filter_map(|group| group["id"].as_u64()));
        if current.len() == groups.len() {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "node {node} did not catch up with the leaders");
        sleep(POLL_INTERVAL).await;
    }
}

/// Turns the cluster into a single server whose configuration lists only itself. The other servers
/// are empty, and are configured as the guide describes.
async fn shrink_to_one_server(cluster: &mut LocalCluster, [first, b, c]: [u16; 3]) -> Result<()> {
    let desired = format!("nodes = [{first}]\nreplicas = 1\n");
    let rejected = cluster.run_apply(&desired, RECOVERY_TIMEOUT).await?.text;
    let confirmation = rejected.split('`').find(|part| part.starts_with("confirm-single-replica"));
    let desired = desired + confirmation.unwrap_or_default();
    let applied = cluster.run_apply(&desired, RECOVERY_TIMEOUT).await?;
    ensure!(applied.is_success, "cannot shrink the cluster: {}", applied.text);
    cluster.stop().await?;
    for node in [b, c] {
        cluster.wipe_disk(node)?;
        cluster.set_discovery(node, Discovery::Seeds)?;
    }
    cluster.set_discovery(first, Discovery::OnlyItself)?;
    cluster.start_nodes(&[first]).await
}
