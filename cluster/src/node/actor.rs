//! The node actor, which starts and stops local replicas and supervises the background actors.
//!
//! If a supervised actor dies, the whole node fails, because its Raft state can no longer be
//! trusted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use heliograph_storage::GroupId;
use ractor::{Actor, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::{
    coordination::{
        bootstrap, election, fail_safe,
        metadata_client::{self, ProposeResult},
    },
    integrity,
    maintenance::{
        checkpointer::CheckpointerActor, key_rotation::KeyRotationActor, scrubber::ScrubberActor,
    },
    metadata::{
        MetadataCommand, MetadataOutcome,
        group_ids::{METADATA_GROUP, group_of, shard_of},
        topology::Topology,
    },
    metrics,
    model::ShardId,
    node::{
        context::Context,
        heartbeat_actor::HeartbeatActor,
        local_replica::{LocalReplicaState, ReplicaAction},
    },
    process::failure::{NodeFailure, OpenError},
    raft::{GroupKind, GroupLog, RaftGroup, raft_id},
    replica_moves::{controller::ControllerActor, reconciler::ReconcilerActor},
    replicas::request::{NodeMessage, QuarantineReason},
    shard::{
        actor::{RaftShard, ShardActor, ShardArguments, ShardMessage},
        handle::{ShardHandle, ShardObserver},
        inbox::ShardInbox,
        time::ShardTime,
    },
};

/// Interval for reconciling local replicas without a topology change, which retries actions that
/// were not possible earlier.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of replicas to open concurrently. Four keep a disk with 1 ms read latency busy.
const MAX_CONCURRENT_OPENS: usize = 4;

/// The kinds of supervised actors, for use in failure messages.
const CHILD_ACTOR_NAMES: &str =
    "shard, heartbeat, controller, reconciler, checkpointer, scrubber or key rotation";

/// Actor that manages local replicas and supervises the node's other actors.
pub(crate) struct NodeActor;

/// Startup arguments of the node actor.
pub(crate) struct NodeArguments {
    pub(crate) context: Arc<Context>,
    pub(crate) observer: Arc<dyn ShardObserver>,
    pub(crate) tasks: TaskTracker,
}

pub(crate) struct NodeState {
    context: Arc<Context>,
    observer: Arc<dyn ShardObserver>,
    tasks: TaskTracker,
    shards: BTreeMap<ShardId, ActorRef<ShardMessage>>,
}

impl Actor for NodeActor {
    type Msg = NodeMessage;
    type State = NodeState;
    type Arguments = NodeArguments;

    async fn pre_start(
        &self,
        myself: ActorRef<NodeMessage>,
        arguments: NodeArguments,
    ) -> Result<NodeState, ActorProcessingErr> {
        let NodeArguments { context, observer, tasks } = arguments;
        let cell = myself.get_cell();
        Actor::spawn_linked(None, HeartbeatActor, Arc::clone(&context), cell.clone()).await?;
        Actor::spawn_linked(None, CheckpointerActor, Arc::clone(&context), cell.clone()).await?;
        Actor::spawn_linked(None, ControllerActor, Arc::clone(&context), cell.clone()).await?;
        Actor::spawn_linked(None, KeyRotationActor, Arc::clone(&context), cell.clone()).await?;
        Actor::spawn_linked(None, ReconcilerActor, Arc::clone(&context), cell.clone()).await?;
        Actor::spawn_linked(None, ScrubberActor, Arc::clone(&context), cell).await?;
        myself.send_interval(TICK_INTERVAL, || NodeMessage::Tick);
        Ok(NodeState { context, observer, tasks, shards: BTreeMap::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<NodeMessage>,
        message: NodeMessage,
        state: &mut NodeState,
    ) -> Result<(), ActorProcessingErr> {
        if state.context.stopping.is_cancelled() {
            return Ok(());
        }
        let result = match message {
            NodeMessage::Tick => state.reconcile_replicas(&myself).await,
            NodeMessage::OpenMetadata(incarnation, reply) => {
                let started = state.open_metadata_replica(incarnation).await;
                // The receiver is gone only if the caller abandoned the startup.
                drop(reply.send(started));
                Ok(())
            }
            NodeMessage::StartMetadata(incarnation) => {
                state.start_metadata_replica(&myself, incarnation).await
            }
            NodeMessage::Reseed(group, incarnation) => {
                let running = state.context.group(group).map(|group| group.incarnation());
                if running == Some(incarnation) {
                    let corruption = state.context.stores.log.corruption(group);
                    let reason =
                        corruption.map(|corruption| corruption.to_string()).unwrap_or_default();
                    state.stop_replica(&myself, group).await;
                    state.reseed(group, incarnation, &reason);
                }
                Ok(())
            }
            NodeMessage::Quarantine(group, incarnation, reason) => {
                let running = state.context.group(group).map(|group| group.incarnation());
                if running == Some(incarnation) {
                    state.stop_replica(&myself, group).await;
                    state.quarantine(group, incarnation, reason);
                }
                Ok(())
            }
        };
        if let Err(failure) = result {
            state.context.fail(failure);
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _myself: ActorRef<NodeMessage>,
        event: SupervisionEvent,
        state: &mut NodeState,
    ) -> Result<(), ActorProcessingErr> {
        let name = match &event {
            SupervisionEvent::ActorFailed(_, error) => {
                tracing::error!(%error, "supervised actor failed");
                CHILD_ACTOR_NAMES
            }
            SupervisionEvent::ActorTerminated(..) => CHILD_ACTOR_NAMES,
            _ => return Ok(()),
        };
        state.context.fail(NodeFailure::ActorDied(name));
        Ok(())
    }
}

impl NodeState {
    /// Starts and drops local replicas to match the placement in the metadata.
    async fn reconcile_replicas(
        &mut self,
        myself: &ActorRef<NodeMessage>,
    ) -> Result<(), NodeFailure> {
        let Some(topology) = self.context.topology() else { return Ok(()) };
        if !topology.member(self.context.local_id()).is_some_and(|member| member.admitted) {
            // Run no replicas before admission. Until the storage id is recorded, a disk loss could
            // erase votes undetected.
            return Ok(());
        }
        let is_current =
            self.context.group(METADATA_GROUP).is_some_and(|metadata| metadata.is_up_to_date());
        let mut starts = Vec::new();
        let groups = topology.shards().map(|shard| (group_of(shard), Some(shard)));
        for (group, shard) in std::iter::once((METADATA_GROUP, None)).chain(groups) {
            let local_replica = self.local_replica(&topology, group, is_current);
            match (local_replica.next_action(), shard) {
                (ReplicaAction::Wait, _) => {}
                (ReplicaAction::Start(incarnation), Some(shard)) => {
                    starts.push((shard, incarnation))
                }
                (ReplicaAction::Start(incarnation), None) => {
                    self.start_metadata_replica(myself, incarnation).await?
                }
                (ReplicaAction::Drop, _) => {
                    self.stop_replica(myself, group).await;
                    self.drop_unless_diverged(group, &local_replica).await;
                }
            }
        }
        self.start_shards(myself, &topology, starts).await
    }

    /// Starts the given shard replicas. Each replica loads its rows sequentially, so several are
    /// opened concurrently to overlap disk waits.
    async fn start_shards(
        &mut self,
        myself: &ActorRef<NodeMessage>,
        topology: &Topology,
        starts: Vec<(ShardId, u32)>,
    ) -> Result<(), NodeFailure> {
        let (context, observer) = (Arc::clone(&self.context), Arc::clone(&self.observer));
        let shard_config = topology.settings.shard_config;
        let mut opening = stream::iter(starts)
            .map(|(shard, incarnation)| {
                let observer = Arc::clone(&observer);
                let kind = GroupKind::Shard { shard, limits: shard_config, observer };
                let opened = context.start_group(group_of(shard), kind, incarnation);
                async move { (shard, incarnation, opened.await) }
            })
            .buffer_unordered(MAX_CONCURRENT_OPENS);
        while let Some((shard, incarnation, opened)) = opening.next().await {
            match opened {
                Ok(group) => self.run_shard(myself, topology, shard, group).await?,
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
        let context = &self.context;
        let corrupt = context.corrupt_replicas.lock().get(&group).copied();
        let stored = GroupLog::stored_incarnation(context.stores.log.as_ref(), group);
        let placement = topology.placement_of(group);
        LocalReplicaState {
            desired: placement.and_then(|placement| placement.replica_of(context.local_id())),
            placement_version: placement.map_or(0, |placement| placement.version),
            is_metadata_current,
            running: context.group(group).map(|group| group.incarnation()),
            stored: corrupt.or(stored.ok().flatten()),
            is_corrupt: corrupt.is_some(),
        }
    }

    async fn start_metadata_replica(
        &mut self,
        myself: &ActorRef<NodeMessage>,
        incarnation: u32,
    ) -> Result<(), NodeFailure> {
        let corrupt = self.context.corrupt_replicas.lock().get(&METADATA_GROUP).copied();
        let running = self.context.group(METADATA_GROUP).map(|group| group.incarnation());
        let stored = running.or(corrupt);
        if stored.is_some_and(|stored| stored >= incarnation) {
            return Ok(());
        }
        // The local metadata replica has been superseded by a newer incarnation.
        self.stop_replica(myself, METADATA_GROUP).await;
        if stored.is_some() && !self.drop_data(METADATA_GROUP).await {
            return Ok(());
        }
        self.open_metadata_replica(incarnation).await
    }

    /// Opens the local replica of the metadata group from the data on disk.
    async fn open_metadata_replica(&self, incarnation: u32) -> Result<(), NodeFailure> {
        let context = &self.context;
        let kind = GroupKind::Meta(context.topology.clone());
        let metadata = match context.start_group(METADATA_GROUP, kind, incarnation).await {
            Ok(metadata) => metadata,
            Err(OpenError::Corrupt(reason)) => {
                self.reseed(METADATA_GROUP, incarnation, &reason);
                return Ok(());
            }
            Err(OpenError::Fatal(failure)) => return Err(failure),
        };
        self.tasks.spawn(watch_group(Arc::clone(context), Arc::clone(&metadata), None));
        if !metadata.log.is_uninitialized() {
            self.tasks.spawn(election::campaign_after_start(Arc::clone(context), metadata));
        }
        Ok(())
    }

    /// Stops the local replica of `group` if it is running.
    async fn stop_replica(&mut self, myself: &ActorRef<NodeMessage>, group: GroupId) {
        let Some(running) = self.context.groups.write().remove(&group) else { return };
        tracing::info!(group = group.0, incarnation = running.incarnation(), "stopping replica");
        let shard = shard_of(group);
        if let Some(shard) = shard {
            self.context.shards.remove(shard);
        }
        running.stop().await;
        if let Some(actor) = shard.and_then(|shard| self.shards.remove(&shard)) {
            // Unlink the actor first, so that this intentional stop does not fail the node.
            actor.get_cell().unlink(myself.get_cell());
            actor.stop(None);
        }
    }

    /// Drops a stopped replica, but saves a copy first if the replica has diverged. If the
    /// leader cannot be reached, the data stays until a later attempt.
    async fn drop_unless_diverged(&mut self, group: GroupId, local_replica: &LocalReplicaState) {
        let has_diverged = match local_replica.is_corrupt {
            true => Some(false),
            false => integrity::has_diverged(&self.context, group).await,
        };
        match (has_diverged, local_replica.stored) {
            (None, _) => {}
            (Some(true), Some(stored)) => {
                self.quarantine(group, stored, QuarantineReason::Divergence)
            }
            (Some(_), _) => drop(self.drop_data(group).await),
        }
    }

    /// Has a stopped replica re-seeded. A diverged replica is copied first.
    fn quarantine(&self, group: GroupId, incarnation: u32, reason: QuarantineReason) {
        tracing::warn!(group = group.0, ?reason, "replica quarantined, re-seeding from the leader");
        let (context, observer) = (Arc::clone(&self.context), Arc::clone(&self.observer));
        context.corrupt_replicas.lock().insert(group, incarnation);
        if reason == QuarantineReason::Divergence {
            context.integrity.copying.lock().insert(group);
        }
        self.tasks.spawn(async move {
            if reason == QuarantineReason::Divergence {
                integrity::save_copy(&context, observer, group, incarnation).await;
            }
            request_reseed(&context, group, incarnation).await;
        });
    }

    /// Deletes a stopped replica's data. Returns `true` on success.
    async fn drop_data(&mut self, group: GroupId) -> bool {
        if self.context.integrity.copying.lock().contains(&group) {
            return false;
        }
        match self.context.drop_group(group).await {
            Ok(()) => {
                self.context.corrupt_replicas.lock().remove(&group);
                tracing::info!(group = group.0, "deleted local replica data");
                true
            }
            Err(error) => {
                tracing::error!(group = group.0, %error, "failed to delete replica data, retrying");
                false
            }
        }
    }

    /// Marks a stopped replica as corrupt and requests a re-seed from the metadata group in the
    /// background.
    fn reseed(&self, group: GroupId, incarnation: u32, reason: &str) {
        tracing::error!(group = group.0, reason, "replica is corrupt, requesting re-seed");
        let context = &self.context;
        if context.corrupt_replicas.lock().insert(group, incarnation).is_none() {
            ::metrics::counter!(metrics::CORRUPT_REPLICAS_TOTAL).increment(1);
            let context = Arc::clone(context);
            self.tasks.spawn(async move { request_reseed(&context, group, incarnation).await });
        }
    }

    /// Spawns the actor of an opened shard replica, registers its handle, and initializes the group
    /// if it is new.
    async fn run_shard(
        &mut self,
        myself: &ActorRef<NodeMessage>,
        topology: &Topology,
        shard: ShardId,
        group: Arc<RaftGroup>,
    ) -> Result<(), NodeFailure> {
        let context = Arc::clone(&self.context);
        let time = Arc::new(ShardTime::new(Arc::clone(&context), Arc::clone(&group)));
        let inbox = Arc::new(ShardInbox::default());
        let arguments = ShardArguments {
            shard,
            group: Arc::clone(&group),
            time: Arc::clone(&time),
            inbox: Arc::clone(&inbox),
        };
        let spawned = Actor::spawn_linked(None, ShardActor, arguments, myself.get_cell()).await;
        let (actor, _) = spawned.map_err(|error| NodeFailure::GroupUnusable {
            group: group.id.0,
            reason: error.to_string().into(),
        })?;
        self.shards.insert(shard, actor.clone());
        let (shard_context, shard_group) = (Arc::clone(&context), Arc::clone(&group));
        let backend = RaftShard::new(shard, shard_context, shard_group, time, inbox, actor);
        context.shards.insert(ShardHandle::new(Arc::new(backend)));
        self.tasks.spawn(watch_group(
            Arc::clone(&context),
            Arc::clone(&group),
            Some((shard, Arc::clone(&self.observer))),
        ));
        if let Some(placement) = topology.placement(shard)
            && placement.version == 0
            && placement.target.first().map(|first| first.node) == Some(context.local_id())
            && group.log.is_uninitialized()
        {
            // Only the initial placement may initialize a group. After any move, an empty replica
            // waits for its leader instead.
            let voters = placement.target.iter();
            let voters = voters.map(|replica| raft_id(replica.node, replica.incarnation));
            bootstrap::initialize(&group, voters.collect::<BTreeSet<_>>()).await;
        }
        if !group.log.is_uninitialized() {
            self.tasks.spawn(election::campaign_after_start(context, group));
        }
        Ok(())
    }
}

/// Requests a re-seed until the corrupt replica is replaced. A re-seed needs the approval of the
/// metadata group.
async fn request_reseed(context: &Arc<Context>, group: GroupId, incarnation: u32) {
    /// Delay between re-seed requests.
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    /// Timeout for one re-seed request.
    const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
    let node = context.local_id();
    let mut has_warned = false;
    while !context.stopping.is_cancelled()
        && context.corrupt_replicas.lock().get(&group) == Some(&incarnation)
    {
        let command = MetadataCommand::Reseed { node, group, incarnation };
        match metadata_client::propose(context, &command, Instant::now() + PROPOSE_TIMEOUT).await {
            ProposeResult::Applied(MetadataOutcome::Done) if group == METADATA_GROUP => {
                bootstrap::rejoin_metadata_group(context).await;
            }
            ProposeResult::Applied(MetadataOutcome::WouldLoseMajority(_)) => tracing::error!(
                group = group.0,
                "cannot re-seed corrupt replica, too few healthy replicas remain; repair the \
                 other replicas first"
            ),
            ProposeResult::NotApplied if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(
                    group = group.0,
                    "cannot re-seed corrupt replica until the metadata group has a leader; \
                     start the missing nodes"
                )
            }
            _ => {}
        }
        tokio::select! {
            biased; // Stop retrying during shutdown.
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
        }
    }
}

/// Forwards leadership changes of `group` to the leader table and the observer until its Raft
/// instance stops.
pub(crate) async fn watch_group(
    context: Arc<Context>,
    group: Arc<RaftGroup>,
    shard: Option<(ShardId, Arc<dyn ShardObserver>)>,
) {
    let logged_leader = parking_lot::Mutex::new(None);
    group
        .watch_leadership(|leadership| {
            let leader = leadership.leader.map(|leader| leader.0);
            if std::mem::replace(&mut *logged_leader.lock(), leader) != leader {
                let (group, term) = (group.id.0, leadership.term);
                match leader {
                    Some(leader) => tracing::info!(group, leader, term, "group has a new leader"),
                    None => tracing::info!(group, term, "group has lost its leader"),
                }
            }
            tracing::debug!(group = group.id.0, ?leadership, "leadership changed");
            let Some((shard, observer)) = &shard else { return };
            if let Some(leader) = leadership.leader {
                context.leaders.update(*shard, leadership.term, leader);
            }
            observer.on_leadership_change(*shard, leadership);
        })
        .await;
    if group.is_stopped() {
        return;
    }
    if context.stores.log.corruption(group.id).is_some() {
        // Raft stopped on a corrupt log. Re-seed this replica and keep the others running.
        context.reseed(&group);
        return;
    }
    // Raft stops by itself only on a fatal error. After a disk error, the node stays up in
    // fail-safe mode and routes requests to other nodes. Any other error is a bug.
    if !fail_safe::check_stores(&context) {
        context.fail(NodeFailure::RaftStopped(group.id.0));
    }
}
