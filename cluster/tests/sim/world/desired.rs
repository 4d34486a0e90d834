//! Applies desired states to the simulated cluster and watches it converge.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster::Convergence;
use heliograph_cluster_api::admin::{AdminError, ApplyReport, DesiredState};
use heliograph_testkit::eventually;
use tokio::time::{Instant, sleep};

use super::{SETTLE_TIMEOUT, World, node_id};

impl World {
    /// Runs `scenario` while clients send traffic for `duration`.
    pub(crate) async fn with_traffic(
        &mut self,
        duration: Duration,
        scenario: impl AsyncFnOnce(&mut Self),
    ) {
        self.start_clients(Instant::now() + duration);
        let clients = std::mem::take(&mut self.clients);
        clients.run_until(scenario(self)).await;
        self.clients = clients;
    }

    /// Sends a desired state to the node with this index, once.
    pub(crate) async fn try_apply(
        &self,
        index: usize,
        desired: &DesiredState,
    ) -> Result<ApplyReport, AdminError> {
        let deadline = Instant::now() + Duration::from_secs(10);
        self.node(index).admin().apply(desired.clone(), false, deadline).await
    }

    /// Applies a desired state through a running node that it lists.
    pub(crate) async fn apply(&mut self, desired: &DesiredState) {
        let nodes = desired.nodes.clone().expect("the desired state should list the nodes");
        let unwanted = (0..self.node_count()).filter(|index| !nodes.contains(&node_id(*index).0));
        self.leaving = unwanted.collect();
        let is_usable = |index: &usize| self.is_up(*index) && !self.leaving.contains(index);
        let index = (0..self.node_count()).find(is_usable).unwrap();
        eventually("the desired state is stored", SETTLE_TIMEOUT, async || {
            let result = self.try_apply(index, desired).await;
            assert!(result.as_ref().err().is_none_or(AdminError::is_retryable), "{result:?}");
            result
        })
        .await;
    }

    /// Waits until the cluster has converged, and stops each node as soon as it is removed. Returns
    /// the longest time for which a shard had no leader.
    pub(crate) async fn converge(&mut self) -> Duration {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let (mut last_led, mut longest_gap) = (BTreeMap::new(), Duration::ZERO);
        loop {
            let (topology, now) = (self.topology(), Instant::now());
            for index in 0..self.node_count() {
                if topology.member(node_id(index)).is_none() {
                    self.kill_permanently(index);
                }
            }
            for shard in topology.shards() {
                let last_led = last_led.entry(shard).or_insert(now);
                if self.replicas(shard).iter().any(|replica| replica.fence().is_some()) {
                    *last_led = now;
                }
                longest_gap = longest_gap.max(now - *last_led);
            }
            let convergence = Convergence::of(&topology).unwrap();
            if convergence.is_converged() && !topology.is_moving() {
                return longest_gap;
            }
            assert!(now < deadline, "seed {}: {convergence:?} {topology:?}", self.seed);
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the number of voters of each Raft group, the metadata group first.
    pub(crate) fn voter_counts(&self) -> Vec<usize> {
        self.topology().placements().map(|(_, placement)| placement.voters.len()).collect()
    }
}
