//! The reconciler: brings the memberships of the groups this node leads to where the registry wants
//! them. It keeps nothing in mind: each look decides from Raft and the registry alone, so that after
//! a change of leader the next one goes on.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use openraft::{ChangeMembers, EmptyNode, async_runtime::WatchReceiver};
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::{
    admin::{VoterChange, check_voter_changes},
    blobs,
    membership::{
        metadata_client::{self, ProposeResult},
        reconcile::{self, ObservedMembership, ReconcileStep},
    },
    metadata::{
        MetadataCommand, MetadataOutcome, features::Feature, group_ids::METADATA_GROUP,
        group_placement::Placement,
    },
    node::context::Context,
    raft::{RaftGroup, incarnation_of, node_of},
    shard::handle::Role,
};

/// How often the reconciler looks, and how long a step that is not seen to be done waits until it is repeated.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// How often it looks while replicas move. Each move has three steps, and a node that leaves has a hundred moves.
const MOVING_TICK_INTERVAL: Duration = Duration::from_millis(50);
/// How many groups led here let new replicas catch up at a time: each reads this node's disk and
/// fills its network (design: a slow one must not stall the rest).
const MAX_CONCURRENT_CATCH_UPS: usize = 2;
/// How long one change may take before the next look decides anew. It goes on by itself.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the reconciler is told.
pub(crate) enum ReconcilerMessage {
    /// Look at all groups.
    Tick,
}

/// The reconciler. Owned and supervised by the node actor.
pub(crate) struct ReconcilerActor;

pub(crate) struct ReconcilerState {
    context: Arc<Context>,
    /// Groups whose change is under way.
    in_flight: Arc<Mutex<BTreeSet<GroupId>>>,
    /// Replicas, by Raft id, that the registry was told to void.
    reseed_requested: Arc<Mutex<BTreeSet<(GroupId, u64)>>>,
}

impl Actor for ReconcilerActor {
    type Msg = ReconcilerMessage;
    type State = ReconcilerState;
    type Arguments = Arc<Context>;

    async fn pre_start(
        &self,
        myself: ActorRef<ReconcilerMessage>,
        context: Arc<Context>,
    ) -> Result<ReconcilerState, ActorProcessingErr> {
        myself.send_after(TICK_INTERVAL, || ReconcilerMessage::Tick);
        Ok(ReconcilerState { context, in_flight: Arc::default(), reseed_requested: Arc::default() })
    }

    async fn handle(
        &self,
        myself: ActorRef<ReconcilerMessage>,
        ReconcilerMessage::Tick: ReconcilerMessage,
        state: &mut ReconcilerState,
    ) -> Result<(), ActorProcessingErr> {
        state.tick();
        let is_moving = state.context.topology().is_some_and(|topology| topology.is_moving());
        let delay = if is_moving { MOVING_TICK_INTERVAL } else { TICK_INTERVAL };
        myself.send_after(delay, || ReconcilerMessage::Tick);
        Ok(())
    }
}

impl ReconcilerState {
    fn tick(&self) {
        for (group, replica) in self.context.reverted_replicas.take() {
            self.request_reseed(group, replica);
        }
        let Some(topology) = self.context.topology() else { return };
        let mut catching_up = 0;
        for group in self.context.all_groups() {
            if group.current_leadership().role != Role::Leader
                || self.in_flight.lock().contains(&group.id)
            {
                continue;
            }
            let Some(desired) = topology.placement_of(group.id) else { continue };
            let step = reconcile::next_step(desired, &observe_membership(&group));
            // What is under way counts first: groups come in order, and so do their turns.
            let is_catching_up =
                matches!(step, ReconcileStep::CatchUp | ReconcileStep::AddLearners(_));
            if is_catching_up && group.id != METADATA_GROUP {
                catching_up += 1;
                if catching_up > MAX_CONCURRENT_CATCH_UPS {
                    continue;
                }
            }
            if !matches!(step, ReconcileStep::Wait | ReconcileStep::CatchUp) {
                self.spawn_step(group, desired.clone(), step);
            }
        }
    }

    /// Has the registry make a replica begin anew that lacks what it had confirmed. Until it has, the
    /// replica is found again and again.
    fn request_reseed(&self, group: GroupId, replica: u64) {
        if !self.reseed_requested.lock().insert((group, replica)) {
            return;
        }
        let (node, incarnation) = (node_of(replica), incarnation_of(replica));
        let (context, reseed_requested) =
            (Arc::clone(&self.context), Arc::clone(&self.reseed_requested));
        tokio::spawn(async move {
            let command = MetadataCommand::Reseed { node, group, incarnation };
            let result =
                metadata_client::propose(&context, &command, Instant::now() + CHANGE_TIMEOUT).await;
            tracing::error!(
                group = group.0,
                node = node.0,
                ?result,
                "a replica lacks entries that it had confirmed and is to begin anew: check that node's disk"
            );
            if result != ProposeResult::Applied(MetadataOutcome::Done) {
                tokio::time::sleep(CHANGE_TIMEOUT).await;
                reseed_requested.lock().remove(&(group, replica));
            }
        });
    }

    /// Takes one step, off the actor: it may wait for a majority.
    fn spawn_step(&self, group: Arc<RaftGroup>, desired: Placement, step: ReconcileStep) {
        tracing::info!(group = group.id.0, ?step, "moving replicas");
        self.in_flight.lock().insert(group.id);
        let (context, in_flight) = (Arc::clone(&self.context), Arc::clone(&self.in_flight));
        tokio::spawn(async move {
            let execution = execute_step(&context, &group, &desired, step);
            match tokio::time::timeout(CHANGE_TIMEOUT, execution).await {
                Ok(true) => {}
                Ok(false) => tokio::time::sleep(TICK_INTERVAL).await,
                Err(_) => {
                    tracing::warn!(group = group.id.0, "a change of replicas waits for a majority");
                }
            }
            in_flight.lock().remove(&group.id);
        });
    }
}

/// Answers whether the next look sees that it is done: of a report this node's registry hears later.
async fn execute_step(
    context: &Arc<Context>,
    group: &Arc<RaftGroup>,
    desired: &Placement,
    step: ReconcileStep,
) -> bool {
    let nodes = |ids: BTreeSet<u64>| ids.into_iter().map(|id| (id, EmptyNode {})).collect();
    let change = match step {
        ReconcileStep::Wait | ReconcileStep::CatchUp => return true,
        ReconcileStep::ReportSettled => {
            let settled = MetadataCommand::Settled { group: group.id, version: desired.version };
            let result =
                metadata_client::propose(context, &settled, Instant::now() + CHANGE_TIMEOUT).await;
            tracing::info!(group = group.id.0, ?result, "the replicas are where they should be");
            return false;
        }
        ReconcileStep::AddLearners(ids) => ChangeMembers::AddNodes(nodes(ids)),
        ReconcileStep::RemoveLearners(ids) => ChangeMembers::RemoveNodes(ids),
        ReconcileStep::LeaveJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
        ReconcileStep::ChangeVoters(ids) => {
            // Replicas may have become unhealthy since the controller chose the target.
            let next: Vec<_> = ids.iter().copied().map(node_of).collect();
            let change = VoterChange { group: group.id, placement: desired, next: &next };
            if check_voter_changes(context, &[change]).await != [true] {
                return false;
            }
            ChangeMembers::ReplaceAllVoters(ids)
        }
    };
    let must_check_blobs = group.id != METADATA_GROUP && context.is_feature_enabled(Feature::Blobs);
    let _blob_guard = match &change {
        ChangeMembers::ReplaceAllVoters(voters) if must_check_blobs => {
            let Some(guard) = blobs::prepare_voter_change(context, group, voters).await else {
                tracing::debug!(group = group.id.0, "voters-to-be lack blobs");
                return false;
            };
            Some(guard)
        }
        _ => None,
    };
    // Whoever loses its vote in meta goes on learning from it; elsewhere it is let go.
    let retain_as_learner = group.id == METADATA_GROUP;
    let changed = group.raft.change_membership(change, retain_as_learner).await;
    if let Err(error) = &changed {
        tracing::info!(group = group.id.0, %error, "a change of replicas did not go through");
    }
    changed.is_ok()
}

fn observe_membership(group: &RaftGroup) -> ObservedMembership {
    let server = group.raft.server_metrics();
    let (effective, committed) = {
        let server = server.borrow_watched();
        (server.membership_config.clone(), server.committed_membership_config.clone())
    };
    let data = group.raft.data_metrics();
    let data = data.borrow_watched();
    let replication = data.replication.iter().flatten();
    let matched = replication.filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)));
    ObservedMembership {
        voters: effective.membership().get_joint_config().clone(),
        learners: effective.membership().learner_ids().collect(),
        is_committed: effective.log_id() == committed.log_id(),
        matched: matched.collect(),
        last_index: data.last_log.as_ref().map_or(0, |log_id| log_id.index),
    }
}
