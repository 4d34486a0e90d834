//! Treats the zones of a local cluster as regions: loses and returns them, and keeps the leaders in
//! a preferred zone.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::LocalCluster;
use crate::faults::netfilter::{self, DropRules, links_between};

/// Maximum time for all leaders to move to a zone. It includes the time for which a zone must be
/// stable before leaders return to it.
const LEADER_MOVE_TIMEOUT: Duration = Duration::from_secs(180);

impl LocalCluster {
    /// Returns the ids of the nodes in `zone`, whether running or not.
    pub fn nodes_in(&self, zone: &str) -> Vec<u16> {
        self.ids().into_iter().filter(|id| self.layout.zone(*id) == zone).collect()
    }

    /// Cuts `nodes` off from all other nodes, and then kills them. As in a real outage of a region,
    /// the other nodes see no closed connection. They notice only that the nodes are silent.
    ///
    /// The cut replaces any partition, and needs a private network namespace.
    pub(crate) async fn lose_region(&mut self, nodes: &[u16]) -> Result<()> {
        netfilter::check_available()?;
        let others: Vec<u16> = self.ids().into_iter().filter(|id| !nodes.contains(id)).collect();
        netfilter::install(&DropRules { links: links_between(nodes, &others), clients: vec![] })?;
        self.kill(nodes).await
    }

    /// Reconnects and restarts the nodes of a lost region, and waits until they are ready.
    pub(crate) async fn return_region(&mut self, nodes: &[u16]) -> Result<()> {
        netfilter::remove()?;
        self.start_nodes(nodes).await
    }

    /// Sets the zones in which leaders should run, the most preferred zone first.
    pub(crate) async fn set_leader_zones(&mut self, zones: &[String]) -> Result<()> {
        let request = json!({"desired": {"leader_zones": zones}});
        self.admin_post("apply", &request).await.context("cannot set the leader zones").map(drop)
    }

    /// Waits until every shard has its leader in `zone`.
    pub(crate) async fn wait_for_leaders_in(&mut self, zone: &str) -> Result<()> {
        let nodes = self.nodes_in(zone);
        let moved = self.wait_for_status(LEADER_MOVE_TIMEOUT, |status| {
            let shard_leaders = status.leaders.iter().filter(|(group, ..)| *group != 0);
            shard_leaders.filter(|(_, node, _)| nodes.contains(node)).count() as u64
                == status.shards
        });
        moved.await.with_context(|| format!("the leaders did not move to zone {zone}")).map(drop)
    }
}
