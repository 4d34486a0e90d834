//! The node actor: starts, stops and supervises replicas, and with them checkpointer, keys, pulse,
//! controller, reconciler and scrubber. When one of those dies the node ends: its Raft state cannot be
//! trusted beside a dead actor.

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

use super::message::{NodeMessage, QuarantineReason};
use crate::{
    integrity,
    maintenance::{
        checkpointer::CheckpointerActor, key_rotation::KeyRotationActor, scrubber::ScrubberActor,
    },
    membership::{
        bootstrap,
        controller::ControllerActor,
        election,
        heartbeat_actor::HeartbeatActor,
        metadata_client::{self, ProposeResult},
        reconciler::ReconcilerActor,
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
        fail_safe,
        failure::{NodeFailure, OpenError},
        local_replica::{LocalReplicaState, ReplicaAction},
    },
    raft::{GroupKind, GroupLog, RaftGroup, raft_id},
    shard::{
        actor::{RaftShard, ShardActor, ShardArguments, ShardMessage},
        handle::{ShardHandle, ShardObserver},
        inbox::ShardInbox,
        time::ShardTime,
    },
};

/// How often the node compares its replicas with the registry without being told: what could not be
/// done before is done then.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// How many replicas are opened at a time: enough to keep a disk busy that answers one read in a
/// millisecond.
const MAX_CONCURRENT_OPENS: usize = 4;

/// Whom it supervises.
const CHILD_ACTOR_NAMES: &str =
    "shard, pulse, controller, reconciler, checkpointer, scrubber or keys";

/// The node actor.
pub(crate) struct NodeActor;

/// What the node actor starts with.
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
                // Who does not wait any more has given the node up.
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
                tracing::error!(%error, "an actor died");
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
    /// Brings this node's replicas to where the registry wants them.
    async fn reconcile_replicas(
        &mut self,
        myself: &ActorRef<NodeMessage>,
    ) -> Result<(), NodeFailure> {
        let Some(topology) = self.context.topology() else { return Ok(()) };
        if !topology.member(self.context.local_id()).is_some_and(|member| member.admitted) {
            // Its disk is not known: what it says today it may have forgotten tomorrow.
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

    /// Starts replicas of these shards, with their incarnations. Each reads what it keeps in memory,
    /// one row after another: some at a time wait for the disk together.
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
        // The registry says that what is here is no replica of meta any more.
        self.stop_replica(myself, METADATA_GROUP).await;
        if stored.is_some() && !self.drop_data(METADATA_GROUP).await {
            return Ok(());
        }
        self.open_metadata_replica(incarnation).await
    }

    /// Opens the replica of the meta group on what is here.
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

    /// Stops the replica of `group`, if one runs.
    async fn stop_replica(&mut self, myself: &ActorRef<NodeMessage>, group: GroupId) {
        let Some(running) = self.context.groups.write().remove(&group) else { return };
        tracing::info!(group = group.0, incarnation = running.incarnation(), "stopping a replica");
        let shard = shard_of(group);
        if let Some(shard) = shard {
            self.context.shards.remove(shard);
        }
        running.stop().await;
        if let Some(actor) = shard.and_then(|shard| self.shards.remove(&shard)) {
            // It ends because it should: that is no failure of the node.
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

    /// Drops what the disk holds of a stopped replica; whether that worked.
    async fn drop_data(&mut self, group: GroupId) -> bool {
        if self.context.integrity.copying.lock().contains(&group) {
            return false;
        }
        match self.context.drop_group(group).await {
            Ok(()) => {
                self.context.corrupt_replicas.lock().remove(&group);
                tracing::info!(group = group.0, "dropped what this node held of a group");
                true
            }
            Err(error) => {
                tracing::error!(group = group.0, %error, "cannot drop a group, trying again");
                false
            }
        }
    }

    /// Asks the registry for leave to begin anew, until it is known: what is here of this replica, which does
    /// not run, is damaged.
    fn reseed(&self, group: GroupId, incarnation: u32, reason: &str) {
        tracing::error!(group = group.0, reason, "a replica is damaged: it begins anew");
        let context = &self.context;
        if context.corrupt_replicas.lock().insert(group, incarnation).is_none() {
            ::metrics::counter!(metrics::CORRUPT_REPLICAS_TOTAL).increment(1);
            let context = Arc::clone(context);
            self.tasks.spawn(async move { request_reseed(&context, group, incarnation).await });
        }
    }

    /// Gives a replica that was opened its actor, and its part in the cluster.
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
            // As formed. Once replicas have moved, an empty one waits for its leader instead.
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

/// Asks until the registry has answered: a damaged replica begins anew only with its leave.
async fn request_reseed(context: &Arc<Context>, group: GroupId, incarnation: u32) {
    /// The pause between two questions.
    const RETRY_INTERVAL: Duration = Duration::from_secs(1);
    /// How long one question may take.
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
                "a damaged replica cannot begin anew: too few sound ones are left; repair those first"
            ),
            ProposeResult::NotApplied if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(
                    group = group.0,
                    "a damaged replica waits for the others to have a leader: start the nodes that are missing"
                )
            }
            _ => {}
        }
        tokio::select! {
            biased; // a stopping node asks nothing
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
        }
    }
}

/// Tells the leader table and the observer who leads `group`, until its Raft stops.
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
        // Raft met it; the node's other replicas go on.
        context.reseed(&group);
        return;
    }
    // Raft stops by itself only on a fatal error. After a disk's error the node stays, red, and
    // routes its clients to others; anything else is a broken invariant.
    if !fail_safe::check_stores(&context) {
        context.fail(NodeFailure::RaftStopped(group.id.0));
    }
}
