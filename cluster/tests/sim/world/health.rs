//! Stalled disks, and what operators see of the simulated cluster's health.

use std::time::Duration;

use heliograph_cluster::Node;
use heliograph_contracts::admin::ClusterStatus;
use tokio::time::{Instant, sleep};

use super::{PATIENCE, World};
use crate::{
    faults::{self, Fault},
    health::{Observation, Outage},
};

impl World {
    /// Keeps the node's disk from completing any sync for `span`.
    pub(crate) fn stall_disk(&self, index: usize, span: Duration) {
        if let Some(live) = &self.live[index] {
            *live.stalled_until.lock() = Instant::now() + span;
        }
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        &self.live[index].as_ref().expect("the node is up").node
    }

    /// Returns the cluster's status as the given node reports it.
    pub(crate) async fn status(&self, index: usize) -> ClusterStatus {
        self.node(index).admin().status(Instant::now() + PATIENCE).await.unwrap()
    }

    /// Waits until a node's status satisfies `is_expected`, and returns that status.
    pub(crate) async fn await_status(
        &self,
        index: usize,
        is_expected: impl Fn(&ClusterStatus) -> bool,
    ) -> ClusterStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.status(index).await;
            if is_expected(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "seed {}: {status:?}", self.seed);
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Injects each fault for `hold` under traffic, and polls the status of all running nodes.
    pub(crate) async fn observe_faults(
        &mut self,
        faults: &[Fault],
        hold: Duration,
    ) -> (Vec<Outage>, Vec<Observation>) {
        let recovery = Duration::from_secs(4);
        self.start_clients(Instant::now() + (hold + recovery) * faults.len() as u32);
        let clients = std::mem::take(&mut self.clients);
        let (mut outages, mut observations) = (Vec::new(), Vec::new());
        let run = async {
            for &fault in faults {
                let from = self.origin.elapsed();
                faults::install(self, fault).await;
                outages.push(Outage { fault, during: from..from + hold });
                self.observe(hold, &mut observations).await;
                self.fabric.heal();
                for index in 0..self.nodes() {
                    faults::install(self, Fault::Boot(index)).await;
                }
                self.observe(recovery, &mut observations).await;
            }
        };
        clients.run_until(run).await;
        self.clients = clients;
        (outages, observations)
    }

    async fn observe(&self, span: Duration, observations: &mut Vec<Observation>) {
        let end = Instant::now() + span;
        while Instant::now() < end {
            for live in self.live.iter().flatten() {
                let asked = self.origin.elapsed();
                // A node that has just started may not know the cluster yet.
                if let Ok(status) = live.node.admin().status(Instant::now() + PATIENCE).await {
                    observations.push(Observation::of(&status, asked..self.origin.elapsed()));
                }
            }
            self.check_single_leaders();
            sleep(Duration::from_millis(500)).await;
        }
    }
}
