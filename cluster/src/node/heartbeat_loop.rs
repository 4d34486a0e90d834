//! The task that runs a node's periodic work once per heartbeat interval. It checks the disk,
//! sends the heartbeat, starts elections and transfers leaderships.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_storage::GroupId;
use heliograph_tasks::Supervisor;
use tokio::time::{Instant, sleep};

use crate::{
    control::coordination::{disk_fail_safe::FailSafe, election::Elections, heartbeat::Heartbeats},
    health::NodeHealth,
    replication::{
        membership::{Membership, failure_detector::HEARTBEAT_INTERVAL},
        replicas::Replicas,
    },
};

/// Number of heartbeat intervals between two attempts to move leaderships to each group's preferred
/// node. This is not urgent, and each transfer pauses a group for a few milliseconds.
const LEADER_BALANCE_TICKS: u32 = 10;

/// The task that sends this node's heartbeats to its peers.
pub(crate) struct HeartbeatLoop {
    tasks: Supervisor,
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    health: Arc<NodeHealth>,
    heartbeats: Arc<Heartbeats>,
    elections: Arc<Elections>,
    fail_safe: Arc<FailSafe>,
    ticks: u32,
    /// Groups that had no leader at the previous tick.
    leaderless: BTreeSet<GroupId>,
}

impl HeartbeatLoop {
    pub(crate) fn new(
        tasks: &Supervisor,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        heartbeats: &Arc<Heartbeats>,
        elections: &Arc<Elections>,
        fail_safe: &Arc<FailSafe>,
    ) -> Self {
        Self {
            tasks: tasks.clone(),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            heartbeats: Arc::clone(heartbeats),
            elections: Arc::clone(elections),
            fail_safe: Arc::clone(fail_safe),
            ticks: 0,
            leaderless: BTreeSet::new(),
        }
    }

    /// Runs the periodic work once per heartbeat interval. Never returns.
    pub(crate) async fn run(mut self) {
        sleep(HEARTBEAT_INTERVAL).await;
        loop {
            // Start the timer first, so that the work does not lengthen the interval.
            let next_tick = sleep(HEARTBEAT_INTERVAL);
            self.tick().await;
            next_tick.await;
        }
    }

    async fn tick(&mut self) {
        self.fail_safe.check_stores();
        for group in self.replicas.all_groups() {
            group.record_commit_point();
        }
        if self.health.disk.is_low_on_space() {
            self.elections.transfer_leaderships(Instant::now()).await;
        }
        self.heartbeats.send();
        self.elections.retry_transfers().await;
        self.campaign_for_leaderless_groups();
        if self.membership.is_draining() {
            // Transfer leaderships away on every tick, because a draining node can still win an
            // election.
            self.elections.transfer_leaderships(Instant::now()).await;
        }
        self.ticks += 1;
        if self.ticks.is_multiple_of(LEADER_BALANCE_TICKS) || self.membership.has_cut_link() {
            self.elections.balance_leaders().await;
        }
    }

    /// Starts an election in each group that had no leader at both this heartbeat tick and the
    /// previous one. An election can fail because a vote message is lost, and Raft alone would take
    /// seconds to repeat it.
    fn campaign_for_leaderless_groups(&mut self) {
        let mut leaderless = self.replicas.all_groups();
        leaderless.retain(|group| group.current_leadership().leader.is_none());
        for group in &leaderless {
            if self.leaderless.contains(&group.id) {
                let campaign =
                    Arc::clone(&self.elections).campaign_if_leaderless(Arc::clone(group));
                self.tasks.spawn("election", campaign);
            }
        }
        self.leaderless = leaderless.iter().map(|group| group.id).collect();
    }
}
