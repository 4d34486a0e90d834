//! The node actor, which starts and stops local replicas and supervises the shard actors.
//!
//! If a shard actor dies, the whole node fails, because its Raft state can no longer be
//! trusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use heliograph_storage::GroupId;
use heliograph_tasks::report_failure;
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};

use super::{components::Components, opener::OpenError};
use crate::{
    control::{
        coordination::bootstrap::{self},
        splits::{ForkSlot, StateOpener as _},
    },
    metadata::{
        group_ids::{METADATA_GROUP, group_of, shard_of},
        topology::Topology,
    },
    model::ShardId,
    node::local_replica::{LocalReplicaState, ReplicaAction},
    process::NodeFailure,
    recovery::integrity::{self},
    replication::{
        raft::{GroupLog, RaftGroup, RaftRole, ShardObserver as _, position, raft_id},
        replicas::{QuarantineReason, ReplicaRequest},
        shard::{
            actor::{RaftShard, ShardActor, ShardMessage, ShardState},
            handle::ShardHandle,
            inbox::ShardInbox,
            rounds::ProposalRounds,
            time::ShardTime,
        },
    },
    runtime::send_ticks,
    telemetry::metrics,
};

/// Interval at which the node checks that it runs exactly the replicas that the metadata assigns to
/// it. The check also runs after each metadata change. The periodic check retries any start or
/// deletion of a replica that was not possible earlier.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of replicas to open concurrently. Four keep a disk with 1 ms read latency busy.
const MAX_CONCURRENT_OPENS: usize = 4;

/// Actor that manages local replicas and supervises the shard actors.
pub(super) struct NodeActor;

pub(super) struct NodeState {
    node: Arc<Components>,
    shards: BTreeMap<ShardId, ActorRef<ShardMessage>>,
    rounds: Arc<ProposalRounds>,
}

impl Actor for NodeActor {
    type Msg = ReplicaRequest;
    type State = NodeState;
    type Arguments = Arc<Components>;

    async fn pre_start(
        &self,
        myself: ActorRef<ReplicaRequest>,
        node: Arc<Components>,
    ) -> Result<NodeState, ActorProcessingErr> {
        send_ticks(&myself, TICK_INTERVAL, || ReplicaRequest::Tick);
        let rounds = Arc::<ProposalRounds>::default();
        node.process.tasks.spawn_permanent("proposal-rounds", Arc::clone(&rounds).run());
        Ok(NodeState { node, shards: BTreeMap::new(), rounds })
    }

    async fn handle(
        &self,
        myself: ActorRef<ReplicaRequest>,
        message: ReplicaRequest,
        state: &mut NodeState,
    ) -> Result<(), ActorProcessingErr> {
        if state.node.process.stopping.is_cancelled() {
            return Ok(());
        }
        let result = match message {
            ReplicaRequest::Tick => state.reconcile_replicas(&myself).await,
            #[cfg(test)]
            ReplicaRequest::Panic => panic!("injected panic"),
            ReplicaRequest::OpenMetadata(incarnation, reply) => {
                let started = state.open_metadata_replica(incarnation).await;
                // Ignore a failure to send the reply. It fails only if the caller has stopped
                // waiting for the node to start.
                drop(reply.send(started));
                Ok(())
            }
            ReplicaRequest::StartMetadata(incarnation) => {
                state.start_metadata_replica(&myself, incarnation).await
            }
            ReplicaRequest::Reseed(group, incarnation) => {
                let running = state.node.replicas.group(group).map(|group| group.incarnation());
                if running == Some(incarnation) {
                    let corruption = state.node.replicas.stores.log.corruption(group);
                    let reason =
                        corruption.map(|corruption| corruption.to_string()).unwrap_or_default();
                    state.stop_replica(&myself, group).await;
                    state.reseed(group, incarnation, &reason);
                }
                Ok(())
            }
            ReplicaRequest::Quarantine(group, incarnation, reason) => {
                let running = state.node.replicas.group(group).map(|group| group.incarnation());
                if running == Some(incarnation) {
                    state.stop_replica(&myself, group).await;
                    state.quarantine(group, incarnation, reason);
                }
                Ok(())
            }
        };
        if let Err(failure) = result {
            state.node.process.fail(failure);
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<ReplicaRequest>,
        event: SupervisionEvent,
        state: &mut NodeState,
    ) -> Result<(), ActorProcessingErr> {
        const NAME: &str = "shard-actor";
        match event {
            SupervisionEvent::ActorFailed(_, error) => report_failure(NAME, error),
            SupervisionEvent::ActorTerminated(..) => report_failure(NAME, "ended unexpectedly"),
            _ => return Ok(()),
        }
        state.node.process.fail(NodeFailure::TaskFailed(NAME));
        Ok(())
    }
}

impl NodeState {
    /// Starts and drops local replicas to match the placement in the metadata.
    async fn reconcile_replicas(
        &mut self,
        myself: &ActorRef<ReplicaRequest>,
    ) -> Result<(), NodeFailure> {
        let metadata = self.node.replicas.group(METADATA_GROUP);
        if let Some(applied) = metadata.as_ref().and_then(|it| it.state.applied().log_id) {
            self.node.membership.on_metadata_applied(position(&applied));
        }
        // Check this before reading the topology, because the metadata may catch up in between. A
        // stale topology that counts as current would start empty replicas under old Raft ids.
        let is_current = metadata.is_some_and(|metadata| metadata.is_up_to_date());
        let Some(topology) = self.node.membership.topology() else { return Ok(()) };
        if !topology.member(self.node.membership.local_id()).is_some_and(|member| member.admitted) {
            // Run no replicas until the cluster has admitted this node and recorded the id of its
            // data directory. Without that id, the cluster could not detect that the node has lost
            // its disk and its Raft votes.
            return Ok(());
        }
        if is_current {
            for (group, incarnation) in
                integrity::forgotten_replicas(&self.node.checker, &topology).await
            {
                self.retire_forgotten(myself, &topology, group, incarnation).await;
            }
        }
        let mut starts = Vec::new();
        let groups = topology.shards().map(|shard| (group_of(shard), Some(shard)));
        for (group, shard) in std::iter::once((METADATA_GROUP, None)).chain(groups) {
            // Skip a group whose replica a split is creating at this moment.
            let Some(mut slot) = self.node.forker.try_lock(group) else { continue };
            let local_replica = self.local_replica(&topology, group, is_current);
            match (local_replica.next_action(), shard) {
                (ReplicaAction::Wait, _) => {}
                (ReplicaAction::Start(incarnation), Some(shard)) => {
                    if local_replica.stored.is_some()
                        || self.clear_fork(&topology, shard, &mut slot).await
                    {
                        starts.push((shard, incarnation, slot));
                    }
                }
                (ReplicaAction::Start(incarnation), None) => {
                    self.start_metadata_replica(myself, incarnation).await?
                }
                (ReplicaAction::Drop, _) => {
                    slot.take_complete();
                    self.stop_replica(myself, group).await;
                    self.drop_unless_diverged(group, &local_replica).await;
                }
            }
        }
        self.start_shards(myself, &topology, starts).await
    }

    /// Quarantines a replica that the cluster has forgotten, and deletes it on a later call. If the
    /// node should have a replica of the group, the re-seed deletes the forgotten one instead.
    async fn retire_forgotten(
        &mut self,
        myself: &ActorRef<ReplicaRequest>,
        topology: &Topology,
        group: GroupId,
        incarnation: u32,
    ) {
        let Some(mut slot) = self.node.forker.try_lock(group) else { return };
        slot.take_complete();
        let local_replica = self.local_replica(topology, group, true);
        if local_replica.is_corrupt {
            if local_replica.desired.is_none() {
                self.drop_data(group).await;
            }
            return;
        }
        let has_diverged = match topology.placement_of(group) {
            Some(_) => integrity::has_diverged(&self.node.checker, group).await,
            None => Some(true),
        };
        let is_active =
            self.node.replicas.group(group).is_some_and(|it| integrity::is_in_active_group(&it));
        let reason = match has_diverged {
            Some(true) => QuarantineReason::Divergence,
            Some(false) if !is_active => QuarantineReason::Rollback,
            // Only the metadata may have forgotten the replica, and its group may still need it.
            Some(false) | None => return,
        };
        self.stop_replica(myself, group).await;
        self.quarantine(group, incarnation, reason);
    }

    /// Prepares the start of an empty replica, by deleting what an incomplete split has left
    /// behind. Returns `false` if the replica must not be started now.
    async fn clear_fork(
        &mut self,
        topology: &Topology,
        shard: ShardId,
        slot: &mut ForkSlot,
    ) -> bool {
        if self.node.forker.will_fork(topology, shard)
            || self.node.checker.gate.may_have_forgotten_replicas()
        {
            return false;
        }
        slot.take_complete();
        let group = group_of(shard);
        !GroupLog::holds_incomplete_fork(self.node.replicas.stores.log.as_ref(), group)
            || self.drop_data(group).await
    }

    /// Starts the given shard replicas. Each replica loads its rows sequentially, so several are
    /// opened concurrently to overlap disk waits.
    async fn start_shards(
        &mut self,
        myself: &ActorRef<ReplicaRequest>,
        topology: &Topology,
        starts: Vec<(ShardId, u32, ForkSlot)>,
    ) -> Result<(), NodeFailure> {
        let (opener, forker) = (&Arc::clone(&self.node.opener), &Arc::downgrade(&self.node.forker));
        let mut opening = stream::iter(starts)
            .map(|(shard, incarnation, mut slot)| async move {
                let fork = slot.take_complete();
                let is_fork = fork.is_some();
                let state = match fork {
                    Some(state) => Ok(state),
                    None => opener.open_shard(shard, incarnation).await,
                };
                let state = state.inspect(|state| state.set_split_hook(forker.clone()));
                (shard, incarnation, is_fork, opener.start_group(group_of(shard), state).await)
            })
            .buffer_unordered(MAX_CONCURRENT_OPENS);
        while let Some((shard, incarnation, is_fork, opened)) = opening.next().await {
            match opened {
                Ok(group) => {
                    self.run_shard(myself, topology, shard, Arc::clone(&group)).await?;
                    if is_fork {
                        let campaign = Arc::clone(&self.node.elections).campaign_after_split(group);
                        self.node.process.tasks.spawn("election", campaign);
                    }
                }
                Err(OpenError::Corrupt(reason)) => {
                    self.reseed(group_of(shard), incarnation, &reason);
                }
                Err(OpenError::Fatal(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    fn local_replica(
        &self,
        topology: &Topology,
        group: GroupId,
        is_metadata_current: bool,
    ) -> LocalReplicaState {
        let corrupt = self.node.replicas.corrupt.lock().get(&group).copied();
        let stored = GroupLog::stored_incarnation(self.node.replicas.stores.log.as_ref(), group);
        let placement = topology.placement_of(group);
        LocalReplicaState {
            desired: placement
                .and_then(|placement| placement.replica_of(self.node.membership.local_id())),
            placement_version: placement.map_or(0, |placement| placement.version),
            is_metadata_current,
            running: self.node.replicas.group(group).map(|group| group.incarnation()),
            stored: corrupt.or(stored.ok().flatten()),
            is_corrupt: corrupt.is_some(),
        }
    }

    async fn start_metadata_replica(
        &mut self,
        myself: &ActorRef<ReplicaRequest>,
        incarnation: u32,
    ) -> Result<(), NodeFailure> {
        let corrupt = self.node.replicas.corrupt.lock().get(&METADATA_GROUP).copied();
        let running = self.node.replicas.group(METADATA_GROUP).map(|group| group.incarnation());
        let stored = running.or(corrupt);
        if stored.is_some_and(|stored| stored >= incarnation) {
            return Ok(());
        }
        // The cluster has assigned this node a newer generation of the metadata replica, so stop
        // and delete any older replica first.
        self.stop_replica(myself, METADATA_GROUP).await;
        if stored.is_some() && !self.drop_data(METADATA_GROUP).await {
            return Ok(());
        }
        self.open_metadata_replica(incarnation).await
    }

    /// Opens the local replica of the metadata group from the data on disk.
    async fn open_metadata_replica(&self, incarnation: u32) -> Result<(), NodeFailure> {
        let metadata = match self.node.opener.start_metadata(incarnation).await {
            Ok(metadata) => metadata,
            Err(OpenError::Corrupt(reason)) => {
                self.reseed(METADATA_GROUP, incarnation, &reason);
                return Ok(());
            }
            Err(OpenError::Fatal(failure)) => return Err(failure),
        };
        self.watch_group(Arc::clone(&metadata));
        if !metadata.log.is_uninitialized() {
            let campaign = Arc::clone(&self.node.elections).campaign_after_start(metadata);
            self.node.process.tasks.spawn("election", campaign);
        }
        Ok(())
    }

    /// Stops the local replica of `group` if it is running.
    async fn stop_replica(&mut self, myself: &ActorRef<ReplicaRequest>, group: GroupId) {
        let Some(running) = self.node.replicas.groups.write().remove(&group) else { return };
        tracing::info!(group = group.0, incarnation = running.incarnation(), "stopping replica");
        let shard = shard_of(group);
        if let Some(shard) = shard {
            self.node.replicas.shards.remove(shard);
        }
        running.stop().await;
        if let Some(actor) = shard.and_then(|shard| self.shards.remove(&shard)) {
            // Remove the shard actor from supervision before stopping it. Otherwise its exit would
            // count as a fatal failure of the node.
            actor.get_cell().unlink(myself.get_cell());
            actor.stop(None);
        }
    }

    /// Deletes the data of a stopped replica, after asking the group's leader whether the replica
    /// has diverged. A diverged replica is copied before its data is deleted. If the leader cannot
    /// be reached, the data is kept until a later attempt.
    async fn drop_unless_diverged(&mut self, group: GroupId, local_replica: &LocalReplicaState) {
        let has_diverged = match local_replica.is_corrupt {
            true => Some(false),
            false => integrity::has_diverged(&self.node.checker, group).await,
        };
        match (has_diverged, local_replica.stored) {
            (None, _) => {}
            (Some(true), Some(stored)) => {
                self.quarantine(group, stored, QuarantineReason::Divergence)
            }
            (Some(_), _) => drop(self.drop_data(group).await),
        }
    }

    /// Requests that a stopped replica is re-seeded from the group's leader. If the replica has
    /// diverged from the majority, saves a copy of its data first.
    fn quarantine(&self, group: GroupId, incarnation: u32, reason: QuarantineReason) {
        tracing::warn!(
            group = group.0,
            ?reason,
            "replica quarantined because it was rolled back or has diverged, re-seeding from \
             the leader"
        );
        let node = Arc::clone(&self.node);
        if reason == QuarantineReason::Divergence {
            self.node.checker.copying.lock().insert(group);
            // The replica may have seen later terms than the majority has reached.
            if let Some(shard) = shard_of(group) {
                self.node.membership.leaders.forget(shard);
            }
        }
        self.node.replicas.corrupt.lock().insert(group, incarnation);
        self.node.process.tasks.spawn_critical("quarantine", async move {
            if reason == QuarantineReason::Divergence {
                integrity::save_copy(&node.checker, group, incarnation).await;
            }
            node.bootstrap.request_reseed(group, incarnation).await;
        });
    }

    /// Deletes a stopped replica's data. Returns `true` on success.
    async fn drop_data(&mut self, group: GroupId) -> bool {
        if self.node.checker.copying.lock().contains(&group) {
            return false;
        }
        match self.node.replicas.drop_group(group).await {
            Ok(()) => {
                self.node.replicas.corrupt.lock().remove(&group);
                tracing::info!(group = group.0, "deleted local replica data");
                true
            }
            Err(error) => {
                tracing::error!(group = group.0, %error, "failed to delete replica data, retrying");
                false
            }
        }
    }

    /// Marks a stopped replica as corrupt. A background task then asks the metadata group to
    /// re-seed it, which replaces its data with the leader's.
    fn reseed(&self, group: GroupId, incarnation: u32, reason: &str) {
        tracing::error!(group = group.0, reason, "replica is corrupt, requesting re-seed");

        if self.node.replicas.corrupt.lock().insert(group, incarnation).is_none() {
            ::metrics::counter!(metrics::CORRUPT_REPLICAS_TOTAL).increment(1);
            let bootstrap = Arc::clone(&self.node.bootstrap);
            let request = async move { bootstrap.request_reseed(group, incarnation).await };
            self.node.process.tasks.spawn_critical("request-reseed", request);
        }
    }

    /// Spawns the actor of an opened shard replica, registers its handle, and initializes the group
    /// if it is new.
    async fn run_shard(
        &mut self,
        myself: &ActorRef<ReplicaRequest>,
        topology: &Topology,
        shard: ShardId,
        group: Arc<RaftGroup>,
    ) -> Result<(), NodeFailure> {
        let Components { process, membership, health, .. } = &*self.node;
        let time = ShardTime::new(process, membership, health, &group);
        let inbox = ShardInbox::new(&self.rounds);
        let state =
            ShardState::unshared(&shard, &group, &time, &inbox, &self.rounds, &process.tasks);
        let spawned = Actor::spawn_linked(None, ShardActor, state, myself.get_cell()).await;
        let (actor, _) = spawned.map_err(|error| NodeFailure::GroupUnusable {
            group: group.id.0,
            reason: error.to_string().into(),
        })?;
        self.shards.insert(shard, actor.clone());
        let backend = RaftShard {
            shard,
            health: Arc::clone(health),
            membership: Arc::clone(membership),
            tracer: process.config.tracer.clone(),
            group: Arc::clone(&group),
            time,
            inbox,
            actor,
        };
        self.node.replicas.shards.insert(ShardHandle::new(Arc::new(backend)));
        self.watch_group(Arc::clone(&group));
        if let Some(placement) = topology.placement(shard)
            && placement.version == 0
            && placement.target.first().map(|first| first.node) == Some(membership.local_id())
            && group.log.is_uninitialized()
        {
            // Initialize the Raft group only if its replicas have never moved since the cluster was
            // created. After a move, an empty replica must wait for the existing leader to contact
            // it.
            let voters = placement.target.iter();
            let voters = voters.map(|replica| raft_id(replica.node, replica.incarnation));
            bootstrap::initialize(&group, voters.collect::<BTreeSet<_>>()).await;
        }
        if !group.log.is_uninitialized() {
            let campaign = Arc::clone(&self.node.elections).campaign_after_start(group);
            self.node.process.tasks.spawn("election", campaign);
        }
        Ok(())
    }

    /// Spawns a task that logs the leadership changes of `group` until its Raft instance stops. For
    /// a shard, the task also updates this node's table of shard leaders and notifies the
    /// `ShardObserver`.
    fn watch_group(&self, group: Arc<RaftGroup>) {
        let node = Arc::clone(&self.node);
        self.node.process.tasks.spawn_critical("leadership-watch", async move {
            let Components { process, membership, replicas, fail_safe, relay, .. } = &*node;
            let logged_leader = parking_lot::Mutex::new(None);
            group
                .watch_leadership(|leadership| {
                    let leader = leadership.leader.map(|leader| leader.0);
                    if std::mem::replace(&mut *logged_leader.lock(), leader) != leader {
                        let (group, term) = (group.id.0, leadership.term);
                        match leader {
                            Some(leader) => {
                                tracing::info!(group, leader, term, "group has a new leader")
                            }
                            None => tracing::info!(group, term, "group has lost its leader"),
                        }
                    }
                    tracing::debug!(group = group.id.0, ?leadership, "leadership changed");
                    let Some(shard) = shard_of(group.id) else { return };
                    if let Some(leader) = leadership.leader {
                        membership.leaders.update(shard, leadership.term, leader);
                    }
                    if leadership.role == RaftRole::Leader {
                        membership.has_new_leadership.store(true, Ordering::Relaxed);
                    }
                    relay.leader.on_leadership_change(shard, leadership);
                })
                .await;
            if group.is_stopped() {
                return;
            }
            if replicas.stores.log.corruption(group.id).is_some() {
                // Raft stopped because this group's log is corrupt. Re-seed this replica, and keep
                // the node's other replicas running.
                replicas.reseed(&group);
                return;
            }
            // Raft stopped without being asked to, which means a fatal error. After a disk error,
            // the node keeps running without its replicas and routes requests to other nodes. Any
            // other error is a bug and stops the node.
            if !fail_safe.check_stores() {
                process.fail(NodeFailure::RaftStopped(group.id.0));
            }
        });
    }
}
