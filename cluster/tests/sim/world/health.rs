//! Disk stalls and status checks in the simulated cluster.

use std::time::Duration;

use heliograph_cluster::Node;
use heliograph_cluster_api::admin::ClusterStatus;
use heliograph_testkit::eventually;
use tokio::time::{Instant, sleep};

use super::{SETTLE_TIMEOUT, World};
use crate::{
    faults::{self, Fault},
    health::{Observation, Outage},
};

impl World {
    /// Blocks all syncs on the node's disk for `duration`.
    pub(crate) fn stall_disk(&self, index: usize, duration: Duration) {
        if let Some(running) = &self.running[index] {
            running.disk.stall(duration);
        }
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        &self.running[index].as_ref().expect("the node should be running").node
    }

    /// Returns the cluster's status as the given node reports it.
    pub(crate) async fn status(&self, index: usize) -> ClusterStatus {
        self.node(index).admin().status(Instant::now() + SETTLE_TIMEOUT).await.unwrap()
    }

    /// Waits until a node's status satisfies `is_expected`, and returns that status.
    pub(crate) async fn wait_for_status(
        &self,
        index: usize,
        is_expected: impl Fn(&ClusterStatus) -> bool,
    ) -> ClusterStatus {
        eventually("the status is as expected", SETTLE_TIMEOUT, async || {
            let status = self.status(index).await;
            if is_expected(&status) { Ok(status) } else { Err(status) }
        })
        .await
    }

    /// Injects each fault for `duration` under traffic, and polls the status of all running nodes.
    pub(crate) async fn observe_faults(
        &mut self,
        faults: &[Fault],
        duration: Duration,
    ) -> (Vec<Outage>, Vec<Observation>) {
        let recovery = Duration::from_secs(4);
        self.start_clients(Instant::now() + (duration + recovery) * faults.len() as u32);
        let clients = std::mem::take(&mut self.clients);
        let (mut outages, mut observations) = (Vec::new(), Vec::new());
        let run = async {
            for &fault in faults {
                let start = self.origin.elapsed();
                faults::inject(self, fault).await;
                outages.push(Outage { fault, period: start..start + duration });
                self.observe(duration, &mut observations).await;
                self.fabric.heal();
                for index in 0..self.node_count() {
                    faults::inject(self, Fault::Start(index)).await;
                }
                self.observe(recovery, &mut observations).await;
            }
        };
        clients.run_until(run).await;
        self.clients = clients;
        (outages, observations)
    }

    async fn observe(&self, duration: Duration, observations: &mut Vec<Observation>) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            for running in self.running.iter().flatten() {
                let requested_at = self.origin.elapsed();
                // Ignore a failed status request. A node that has just started may not know the
                // cluster's members yet.
                if let Ok(status) =
                    running.node.admin().status(Instant::now() + SETTLE_TIMEOUT).await
                {
                    observations.push(Observation::from_status(
                        &status,
                        requested_at..self.origin.elapsed(),
                    ));
                }
            }
            self.check_one_leader_per_term();
            sleep(Duration::from_millis(500)).await;
        }
    }
}
