//! The actor that runs a node's periodic work once per heartbeat interval. It checks the disk,
//! sends the heartbeat, starts elections and transfers leaderships.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_storage::GroupId;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    coordination::{disk_fail_safe::FailSafe, election::Elections, heartbeat::Heartbeats},
    health::NodeHealth,
    membership::{Membership, failure_detector::HEARTBEAT_INTERVAL},
    replicas::Replicas,
};

/// Number of heartbeat intervals between two attempts to move leaderships to each group's preferred
/// node. This is not urgent, and each transfer pauses a group for a few milliseconds.
const LEADER_BALANCE_TICKS: u32 = 10;
/// Number of ticks between checks of the free disk space (2 s). A disk that is written at 200 MB/s
/// loses 400 MB between two checks, and the default minimum free space is larger than that.
const SPACE_CHECK_TICKS: u32 = 4;

/// Messages for the heartbeat actor.
pub(crate) enum HeartbeatMessage {
    /// The heartbeat interval has elapsed.
    Tick,
}

/// Actor that sends this node's heartbeats to its peers. It is supervised by `NodeActor`.
pub(crate) struct HeartbeatActor;

pub(crate) struct HeartbeatState {
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    health: Arc<NodeHealth>,
    heartbeats: Arc<Heartbeats>,
    elections: Arc<Elections>,
    fail_safe: Arc<FailSafe>,
    ticks: u32,
    /// The task that runs the failure detector. It is separate from the heartbeat actor, so that
    /// slow work in the actor cannot delay failure detection. The task is aborted when the actor
    /// stops.
    detector_task: JoinSet<()>,
    /// Groups that had no leader at the previous tick.
    leaderless: BTreeSet<GroupId>,
}

impl HeartbeatState {
    pub(crate) fn new(
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        heartbeats: &Arc<Heartbeats>,
        elections: &Arc<Elections>,
        fail_safe: &Arc<FailSafe>,
    ) -> Self {
        Self {
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            heartbeats: Arc::clone(heartbeats),
            elections: Arc::clone(elections),
            fail_safe: Arc::clone(fail_safe),
            ticks: 0,
            detector_task: JoinSet::new(),
            leaderless: BTreeSet::new(),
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
                tokio::spawn(campaign);
            }
        }
        self.leaderless = leaderless.iter().map(|group| group.id).collect();
    }
}

impl Actor for HeartbeatActor {
    type Msg = HeartbeatMessage;
    type State = HeartbeatState;
    type Arguments = HeartbeatState;

    async fn pre_start(
        &self,
        myself: ActorRef<HeartbeatMessage>,
        mut state: HeartbeatState,
    ) -> Result<HeartbeatState, ActorProcessingErr> {
        myself.send_after(HEARTBEAT_INTERVAL, || HeartbeatMessage::Tick);
        state.detector_task.spawn(Arc::clone(&state.heartbeats).run_failure_detector());
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<HeartbeatMessage>,
        HeartbeatMessage::Tick: HeartbeatMessage,
        state: &mut HeartbeatState,
    ) -> Result<(), ActorProcessingErr> {
        myself.send_after(HEARTBEAT_INTERVAL, || HeartbeatMessage::Tick);
        state.fail_safe.check_stores();
        if state.ticks.is_multiple_of(SPACE_CHECK_TICKS) {
            state.fail_safe.check_free_space().await;
        }
        if state.health.disk.is_low_on_space() {
            state.elections.transfer_leaderships(Instant::now()).await;
        }
        state.heartbeats.send();
        state.elections.retry_transfers().await;
        state.campaign_for_leaderless_groups();
        if state.membership.is_draining() {
            // Transfer leaderships away on every tick, because a draining node can still win an
            // election.
            state.elections.transfer_leaderships(Instant::now()).await;
        }
        state.ticks += 1;
        if state.ticks.is_multiple_of(LEADER_BALANCE_TICKS) {
            state.elections.balance_leaders().await;
        }
        Ok(())
    }
}
