//! Changes the Raft membership of each group that this node leads, until the group's replicas are
//! on the nodes that the metadata assigns to it.
//!
//! Each decision depends only on the Raft state and the metadata, so a new leader can continue an
//! unfinished move.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use heliograph_storage::GroupId;
use heliograph_tasks::Supervisor;
use openraft::{ChangeMembers, EmptyNode, async_runtime::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    control::{
        admin::{VoterChange, VoterCheck},
        coordination::{
            election::Elections,
            metadata_client::{MetadataClient, ProposeResult},
        },
        replica_moves::membership_steps::{self, ObservedMembership, ReconcileStep},
    },
    health::disk_space::WriteKind,
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::{METADATA_GROUP, group_of},
        group_placement::Placement,
    },
    replication::{
        blobs::BlobServer,
        membership::Membership,
        raft::{RaftGroup, RaftRole, RevertedReplicas, incarnation_of, node_of},
        replicas::Replicas,
    },
};

/// Interval at which the reconciler checks the groups that this node leads, while no replicas are
/// moving. It is also the delay before the reconciler retries a membership change that has had no
/// visible effect.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the reconciler checks the groups that this node leads, while replicas are
/// moving. It is short because each replica move takes three steps, and removing a node can take
/// 100 moves.
const MOVING_TICK_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of locally led groups whose new replicas catch up concurrently. Each catch-up
/// loads this node's disk and network. Allowing two keeps one slow replica from stalling the rest.
const MAX_CONCURRENT_CATCH_UPS: usize = 2;
/// Maximum time to wait for a membership change before planning again. Raft continues the change
/// after the timeout.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Size of the log after the snapshot that a new replica may always replay. That takes seconds.
const MIN_REPLAY_BYTES: u64 = 16 * 1024 * 1024;
/// A new replica may also replay a log of 1/8 of the snapshot's size. Applying commands is so much
/// slower than copying rows that a new snapshot is faster than a longer log.
const REPLAY_DIVISOR: u64 = 8;
/// Maximum time that a new replica waits for a new snapshot. It suffices for the largest shard.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of voters that a group needs to keep its quorum while it repairs a corrupt replica. A
/// group that shrinks below this number scrubs the remaining replicas first.
const MIN_SELF_REPAIRING_VOTERS: usize = 3;

component! {
    /// The task that changes the Raft membership of the groups that this node leads.
    pub(crate) struct Reconciler {
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        reverted: Arc<RevertedReplicas>,
        metadata: Arc<MetadataClient>,
        executor: Arc<StepExecutor>,
        tasks: Supervisor,
    } state {
        /// Groups with a membership change in progress.
        in_flight: Arc<Mutex<BTreeSet<GroupId>>>,
        /// Replicas for which a re-seed has been requested, by group and Raft id.
        reseed_requested: Arc<Mutex<BTreeSet<(GroupId, u64)>>>,
        /// Groups that write a snapshot for a new replica, with the old snapshot's index and the
        /// start.
        snapshot_requests: BTreeMap<GroupId, (u64, Instant)>,
    }
}

impl Reconciler {
    /// Periodically starts the next membership change of each group. Never returns.
    pub(crate) async fn run(mut self) {
        sleep(TICK_INTERVAL).await;
        loop {
            self.tick();
            let is_moving = self.membership.topology().is_some_and(|topology| topology.is_moving());
            sleep(if is_moving { MOVING_TICK_INTERVAL } else { TICK_INTERVAL }).await;
        }
    }

    fn tick(&mut self) {
        for (group, replica) in self.reverted.take() {
            self.request_reseed(group, replica);
        }
        let Some(topology) = self.membership.topology() else { return };
        let mut catching_up = 0;
        for group in self.replicas.all_groups() {
            if group.current_leadership().role != RaftRole::Leader
                || self.in_flight.lock().contains(&group.id)
            {
                continue;
            }
            let Some(desired) = topology.placement_of(group.id) else { continue };
            // The child of a split inherits the parent's membership at the `Split` entry, which must
            // therefore still match the placement that the child was given.
            if topology
                .splitting()
                .is_some_and(|it| it.is_committed && group_of(it.parent) == group.id)
            {
                continue;
            }
            let step = membership_steps::next_step(
                desired,
                &observe_membership(&group, self.membership.round_trip.max_entries_in_flight()),
            );
            // Limit the number of shards that copy data to new replicas at the same time. Copies
            // that have already started count toward the limit. Groups are visited in a fixed
            // order, so the same groups keep their priority.
            let is_catching_up =
                matches!(step, ReconcileStep::CatchUp | ReconcileStep::AddLearners(_));
            if is_catching_up && group.id != METADATA_GROUP {
                catching_up += 1;
                if catching_up > MAX_CONCURRENT_CATCH_UPS {
                    continue;
                }
            }
            if matches!(step, ReconcileStep::AddLearners(_)) && !self.refresh_snapshot(&group) {
                continue;
            }
            if !matches!(step, ReconcileStep::Wait | ReconcileStep::CatchUp) {
                self.spawn_step(group, desired.clone(), step);
            }
        }
    }

    /// Starts a snapshot if a new replica of `group` would otherwise have to replay a long log.
    /// Returns `false` while the new replica should wait for that snapshot.
    fn refresh_snapshot(&mut self, group: &Arc<RaftGroup>) -> bool {
        let (state, index) = (&group.state, group.state.snapshot_index());
        if let Some(&(old_index, started_at)) = self.snapshot_requests.get(&group.id) {
            let is_over = index != old_index || started_at.elapsed() > SNAPSHOT_TIMEOUT;
            if is_over {
                self.snapshot_requests.remove(&group.id);
            }
            return is_over;
        }
        let max_replay_bytes = MIN_REPLAY_BYTES.max(state.snapshot_bytes() / REPLAY_DIVISOR);
        if group.log.bytes_after(index) <= max_replay_bytes
            || group.is_log_held()
            || !state.disk_space().fits(WriteKind::Maintenance, state.next_snapshot_cost())
        {
            return true;
        }
        self.snapshot_requests.insert(group.id, (index, Instant::now()));
        let group = Arc::clone(group);
        self.tasks.spawn("refresh-snapshot", async move { group.trigger_snapshot().await });
        false
    }

    /// Asks the metadata group to re-seed a follower that has lost log entries after acknowledging
    /// them. The follower is detected repeatedly until it is re-seeded, so this function skips
    /// duplicate requests.
    fn request_reseed(&self, group: GroupId, replica: u64) {
        if !self.reseed_requested.lock().insert((group, replica)) {
            return;
        }
        let (node, incarnation) = (node_of(replica), incarnation_of(replica));
        let (metadata, reseed_requested) =
            (Arc::clone(&self.metadata), Arc::clone(&self.reseed_requested));
        self.tasks.spawn_critical("reseed-follower", async move {
            let command = MetadataCommand::Reseed { node, group, incarnation };
            let result = metadata.propose(&command, Instant::now() + CHANGE_TIMEOUT).await;
            tracing::error!(
                group = group.0,
                node = node.0,
                ?result,
                "replica lost acknowledged entries from its Raft log, requested re-seed; check \
                 the disk of the replica's node"
            );
            if result != ProposeResult::Applied(MetadataOutcome::Done) {
                sleep(CHANGE_TIMEOUT).await;
                reseed_requested.lock().remove(&(group, replica));
            }
        });
    }

    /// Runs one step of a membership change in its own task, because the step may have to wait for
    /// a quorum.
    fn spawn_step(&self, group: Arc<RaftGroup>, desired: Placement, step: ReconcileStep) {
        tracing::info!(group = group.id.0, ?step, "starting membership change step");
        self.in_flight.lock().insert(group.id);
        let (executor, in_flight) = (Arc::clone(&self.executor), Arc::clone(&self.in_flight));
        self.tasks.spawn_critical("membership-change", async move {
            let execution = executor.execute_step(&group, &desired, step);
            match tokio::time::timeout(CHANGE_TIMEOUT, execution).await {
                Ok(true) => {}
                Ok(false) => sleep(TICK_INTERVAL).await,
                Err(_) => {
                    tracing::warn!(
                        group = group.id.0,
                        "membership change timed out waiting for a quorum"
                    );
                }
            }
            in_flight.lock().remove(&group.id);
        });
    }
}

component! {
    /// Carries out one step of a membership change, after checking that it is safe.
    pub(crate) struct StepExecutor {
        metadata: Arc<MetadataClient>,
        voter_check: Arc<VoterCheck>,
        blob_server: Arc<BlobServer>,
        elections: Arc<Elections>,
    }
}

impl StepExecutor {
    /// Carries out one step of a Raft membership change. Returns `true` if the next step can be
    /// planned immediately.
    ///
    /// Returns `false` after a failure. Also returns `false` after the steps `HandOver` and
    /// `ReportSettled`, because their effects take some time to become visible.
    async fn execute_step(
        &self,
        group: &Arc<RaftGroup>,
        desired: &Placement,
        step: ReconcileStep,
    ) -> bool {
        let nodes = |ids: BTreeSet<u64>| ids.into_iter().map(|id| (id, EmptyNode {})).collect();
        let change = match step {
            ReconcileStep::Wait | ReconcileStep::CatchUp => return true,
            ReconcileStep::HandOver => {
                self.elections.hand_over(group, desired).await;
                return false;
            }
            ReconcileStep::ReportSettled => {
                let settled =
                    MetadataCommand::Settled { group: group.id, version: desired.version };
                let result = self.metadata.propose(&settled, Instant::now() + CHANGE_TIMEOUT).await;
                tracing::info!(
                    group = group.id.0,
                    ?result,
                    "replicas reached their placement target"
                );
                return false;
            }
            ReconcileStep::AddLearners(ids) => ChangeMembers::AddNodes(nodes(ids)),
            ReconcileStep::RemoveLearners(ids) => ChangeMembers::RemoveNodes(ids),
            ReconcileStep::LeaveJoint => ChangeMembers::AddVoterIds(BTreeSet::new()),
            ReconcileStep::ChangeVoters(ids) => {
                // Check again that the new voters have a healthy majority. Replicas may have become
                // unhealthy since the placement controller planned this change.
                let next: Vec<_> = ids.iter().copied().map(node_of).collect();
                let change = VoterChange { group: group.id, placement: desired, next: &next };
                if self.voter_check.check(&[change]).await != [true] {
                    return false;
                }
                if ids.len() < group.raft.voter_ids().count().min(MIN_SELF_REPAIRING_VOTERS)
                    && !self.blob_server.are_scrubbed(group, &ids, desired.version).await
                {
                    tracing::debug!(
                        group = group.id.0,
                        "postponing voter change until the remaining voters are scrubbed"
                    );
                    return false;
                }
                ChangeMembers::ReplaceAllVoters(ids)
            }
        };
        let _blob_guard = match &change {
            ChangeMembers::ReplaceAllVoters(voters) if group.id != METADATA_GROUP => {
                let Some(guard) = self.blob_server.prepare_voter_change(group, voters).await else {
                    tracing::debug!(
                        group = group.id.0,
                        "postponing voter change, new voters are missing blobs"
                    );
                    return false;
                };
                Some(guard)
            }
            _ => None,
        };
        // A voter that is removed from the metadata group stays in that group as a learner. A voter
        // that is removed from a shard leaves the group entirely.
        let retain_as_learner = group.id == METADATA_GROUP;
        let changed = group.raft.change_membership(change, retain_as_learner).await;
        if let Err(error) = &changed {
            tracing::info!(group = group.id.0, %error, "membership change failed");
        }
        changed.is_ok()
    }
}

fn observe_membership(group: &RaftGroup, max_in_flight: u64) -> ObservedMembership {
    let server = group.raft.server_metrics();
    let (effective, committed) = {
        let server = server.borrow_watched();
        (server.membership_config.clone(), server.committed_membership_config.clone())
    };
    let lagging = group.lagging_replicas();
    let data = group.raft.data_metrics();
    let data = data.borrow_watched();
    let replication = data.replication.iter().flatten().filter(|(id, _)| !lagging.contains(id));
    let matched = replication.filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)));
    ObservedMembership {
        voters: effective.membership().get_joint_config().clone(),
        learners: effective.membership().non_write_voter_ids().collect(),
        is_committed: effective.log_id() == committed.log_id(),
        is_leader_removed: effective.membership().get_node(group.raft.node_id()).is_none(),
        matched: matched.collect(),
        last_index: data.last_log.as_ref().map_or(0, |log_id| log_id.index),
        max_in_flight,
    }
}
