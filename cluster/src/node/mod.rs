//! One node of the cluster: composes log, state, network, Raft groups, actors and delivery.

pub(crate) mod actor;
pub(crate) mod context;
mod disk_health;
pub(crate) mod disk_watchdog;
pub(crate) mod drain;
pub(crate) mod fail_safe;
pub(crate) mod failure;
pub(crate) mod health_monitor;
mod local_replica;
pub(crate) mod message;
mod readiness;
pub(crate) mod replica_health;
pub(crate) mod storage_id;
pub(crate) mod traces;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use heliograph_cluster_api::{
    Env, Relay,
    admin::{Alarms, ClusterAdmin},
    blobs::BlobService,
    entities::Entities,
};
use heliograph_transport::{BoxFuture, Network};
use parking_lot::Mutex;
use ractor::{Actor, ActorRef};
use tokio::{
    sync::{Semaphore, oneshot},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    admin::AdminService,
    blobs::{self, ClusterBlobs},
    config::{Config, ConfigError, Stores},
    integrity::{self, IntegrityState},
    membership::{
        bootstrap, controller_handle::ControllerHandle, failure_detector::FailureDetector,
    },
    metadata::{
        features,
        group_ids::METADATA_GROUP,
        topology::{LeaderTable, LocalShards, Topology},
    },
    node::{
        actor::{NodeActor, NodeArguments},
        context::Context,
        failure::NodeFailure,
        message::NodeMessage,
    },
    raft::GroupLog,
    relay::RelayService,
    rpc::handler::RpcHandler,
    shard::handle::ShardObserver,
};

const ACTOR_DIED: NodeFailure = NodeFailure::ActorDied("node");
/// The interval at which [`Node::ready`] polls replica health, which has no change notification.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a node did not start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// Its configuration is wrong.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// It cannot work.
    #[error(transparent)]
    Failure(#[from] NodeFailure),
}

/// A running node.
pub struct Node {
    context: Arc<Context>,
    relay_service: Arc<RelayService>,
    actor: ActorRef<NodeMessage>,
    tasks: TaskTracker,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Node").field(&self.context.local_id()).finish()
    }
}

impl Node {
    /// Starts a node over its stores and its network. It takes its place in the background: see
    /// [`Node::ready`].
    ///
    /// # Errors
    /// When the configuration is wrong or a store is unusable.
    pub fn start(
        config: Config,
        stores: Stores,
        network: Arc<dyn Network>,
        env: Env,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // An `async fn` is compiled where it is awaited, with all that it spawns: Raft and the actors
        // would be compiled anew for each program and each test that starts a node.
        Box::pin(Self::start_inner(config, stores, network, env))
    }

    async fn start_inner(
        config: Config,
        stores: Stores,
        network: Arc<dyn Network>,
        env: Env,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let storage_id = storage_id::load_or_create(&stores, &env)
            .await
            .map_err(|error| NodeFailure::DiskUnusable { reason: error.to_string().into() })?;
        let context = new_context(config, stores, network, env, storage_id);
        let relay_service = RelayService::start(&context);
        let tasks = TaskTracker::new();
        let actor = spawn_actor(&context, relay_service.clone(), &tasks).await?;
        if let Some(incarnation) = stored_metadata_incarnation(&context) {
            let (started_tx, started_rx) = oneshot::channel();
            actor
                .cast(NodeMessage::OpenMetadata(incarnation, started_tx))
                .map_err(|_| ACTOR_DIED)?;
            started_rx.await.unwrap_or(Err(ACTOR_DIED))?;
        }
        context.network.serve(Arc::new(RpcHandler {
            context: Arc::clone(&context),
            relay_service: Arc::clone(&relay_service),
        }));
        context.network.set_peers(context.peers());
        tasks.spawn(watch_topology(Arc::clone(&context), actor.clone()));
        tasks.spawn(readiness::track_initial_catch_up(Arc::clone(&context)));
        tasks.spawn(disk_watchdog::run(Arc::clone(&context)));
        tasks.spawn(health_monitor::run(Arc::clone(&context)));
        tasks.spawn(drain::undrain_after_restart(Arc::clone(&context)));
        tasks.spawn(blobs::run_repair_loop(Arc::clone(&context)));
        tasks.spawn(integrity::run_monitor(Arc::clone(&context)));
        tasks.spawn(integrity::compare_periodically(Arc::clone(&context)));
        let bootstrap_context = Arc::clone(&context);
        tasks.spawn(async move {
            tokio::select! {
                biased; // a stopping node takes no place
                () = bootstrap_context.stopping.cancelled() => {}
                result = bootstrap::run(&bootstrap_context) => {
                    if let Err(failure) = result {
                        bootstrap_context.fail(failure);
                    }
                }
            }
        });
        Ok(Self { context, relay_service, actor, tasks })
    }

    /// The node as front doors see it.
    pub fn relay(&self) -> Arc<dyn Relay> {
        self.relay_service.relay()
    }

    /// The cluster's entities, as domains see them.
    pub fn entities(&self) -> Entities {
        self.relay_service.entities()
    }

    /// What is too large for rows, as doors see it.
    pub fn blobs(&self) -> Arc<dyn BlobService> {
        Arc::new(ClusterBlobs(Arc::clone(&self.context)))
    }

    /// The cluster as its operators see it.
    pub fn admin(&self) -> Arc<dyn ClusterAdmin> {
        Arc::new(AdminService::new(&self.context, &self.relay_service))
    }

    /// Returns this node's alarms.
    pub fn alarms(&self) -> Alarms {
        self.context.alarms.clone()
    }

    /// Nodes, shards and settings, once the cluster is formed.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.context.topology()
    }

    /// The replicas on this node.
    pub fn shards(&self) -> Arc<LocalShards> {
        Arc::clone(&self.context.shards)
    }

    /// Waits until this node has its place, its replicas run and have caught up, and it knows a
    /// leader of every shard; or until it fails.
    ///
    /// # Errors
    /// What [`Node::failed`] answers.
    pub async fn ready(&self) -> Result<(), NodeFailure> {
        let mut topology = self.context.topology.subscribe();
        let mut leaders = self.context.leaders.changes();
        let mut failure = self.context.failure.subscribe();
        let mut caught_up = self.context.has_caught_up.subscribe();
        loop {
            if let Some(failure) = failure.borrow_and_update().clone() {
                return Err(failure);
            }
            if self.not_ready_reason().is_none() {
                return Ok(());
            }
            let changed = tokio::select! {
                biased; // a failure first
                changed = failure.changed() => changed,
                changed = topology.changed() => changed,
                changed = leaders.changed() => changed,
                changed = caught_up.changed() => changed,
                () = tokio::time::sleep(READY_POLL_INTERVAL) => Ok(()),
            };
            if changed.is_err() {
                return Err(ACTOR_DIED);
            }
        }
    }

    /// Why this node does not serve; `None` when it does.
    pub fn not_ready_reason(&self) -> Option<&'static str> {
        self.context.not_ready_reason()
    }

    /// Waits until the node cannot go on; the process should exit then.
    pub async fn failed(&self) -> NodeFailure {
        let mut failure = self.context.failure.subscribe();
        let failed = failure.wait_for(Option::is_some).await;
        failed.ok().and_then(|failure| failure.clone()).unwrap_or(ACTOR_DIED)
    }

    /// Waits until this node's disk has failed, and says why. The node then serves what needs no disk
    /// here, and the process should be started anew once the disk is well.
    pub async fn disk_failed(&self) -> Arc<str> {
        self.context.disk_health.wait_for_failure().await
    }

    /// Waits until an operator has asked this node to drain.
    pub async fn drain_requested(&self) {
        self.wait_for_topology(|context| context.is_drain_requested(context.local_id())).await;
    }

    /// Waits until no operator asks this node to drain any more.
    pub async fn drain_canceled(&self) {
        self.wait_for_topology(|context| !context.is_drain_requested(context.local_id())).await;
    }

    async fn wait_for_topology(&self, condition: impl Fn(&Context) -> bool) {
        let mut topology = self.context.topology.subscribe();
        while !condition(&self.context) {
            if topology.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Begins to go away: the node is not ready any more, nobody hands it a leadership, and those
    /// it has move to nodes that stay. Answers when they have, or `patience` is over. Clients are
    /// still served, and connections stay.
    pub async fn drain(&self, timeout: Duration) {
        drain::start(&self.context);
        self.transfer_leaderships(timeout).await;
    }

    /// Moves all leaderships to nodes that stay; answers when they have moved, or `patience` is
    /// over.
    pub async fn transfer_leaderships(&self, timeout: Duration) {
        let remaining = drain::transfer_leaderships(&self.context, Instant::now() + timeout).await;
        if remaining > 0 {
            tracing::warn!(remaining, "leaderships did not move in time: the others will elect");
        }
    }

    /// Drains what is not drained yet and stops: connections' last words, Raft, actors, network,
    /// then the log. Takes `patience` at most for the leaderships and as long for the last words,
    /// and a little more for the rest.
    pub async fn shutdown(self, timeout: Duration) {
        let context = &self.context;
        self.drain(timeout).await;
        self.relay_service.drain(timeout).await;
        context.stopping.cancel();
        for group in context.all_groups() {
            // A failed disk takes no checkpoint.
            if context.disk_health.has_failed() {
                continue;
            }
            if let Err(error) = group.state.checkpoint().await {
                tracing::warn!(group = group.id.0, %error, "the last checkpoint failed; the log has everything");
            }
            if let Err(error) = group.raft.shutdown().await {
                tracing::warn!(group = group.id.0, %error, "raft did not stop cleanly");
            }
        }
        self.relay_service.stop().await;
        self.actor.stop(None);
        context.network.shutdown().await;
        context.shards.clear();
        context.groups.write().clear();
        self.tasks.close();
        self.tasks.wait().await;
        context.stores.log.close();
    }
}

/// Creates the shared state of a node that has not opened any replica yet.
fn new_context(
    config: Config,
    stores: Stores,
    network: Arc<dyn Network>,
    env: Env,
    storage_id: [u8; 16],
) -> Arc<Context> {
    Arc::new(Context {
        raft_config: config.raft_config(),
        write_stall: Arc::default(),
        reverted_replicas: Arc::default(),
        snapshot_permits: Arc::new(Semaphore::new(config.raft.max_concurrent_snapshots)),
        backup_snapshots: Default::default(),
        backup_barrier: Arc::default(),
        alarms: Alarms::with_gauge(crate::metrics::ALARMS),
        integrity: IntegrityState::load(stores.log.as_ref()),
        config,
        stores,
        network,
        boot_id: env.random_u64(),
        env,
        groups: Default::default(),
        shards: Arc::new(LocalShards::default()),
        leaders: Arc::new(LeaderTable::default()),
        topology: crate::watch::Sender::new(None),
        detector: Mutex::new(FailureDetector::default()),
        peer_clocks: Mutex::default(),
        controller: ControllerHandle::default(),
        peer_table: Default::default(),
        started_at: Instant::now(),
        peer_metadata_versions: Mutex::default(),
        discovered_peers: Mutex::default(),
        transfers: Mutex::default(),
        postponed_voter_changes: Mutex::default(),
        failure: crate::watch::Sender::new(None),
        disk_health: Default::default(),
        stopping: CancellationToken::new(),
        is_draining: false.into(),
        has_caught_up: crate::watch::Sender::new(false),
        blob_repairer: Default::default(),
        storage_id,
        corrupt_replicas: Mutex::default(),
        node_actor: OnceLock::new(),
    })
}

/// Spawns the node actor; the node cannot go on without it.
async fn spawn_actor(
    context: &Arc<Context>,
    observer: Arc<dyn ShardObserver>,
    tasks: &TaskTracker,
) -> Result<ActorRef<NodeMessage>, NodeFailure> {
    let arguments = NodeArguments { context: Arc::clone(context), observer, tasks: tasks.clone() };
    let spawned = Actor::spawn(None, NodeActor, arguments).await;
    let (actor, join_handle) = spawned.map_err(|_| ACTOR_DIED)?;
    context.node_actor.get_or_init(|| actor.clone());
    let context = Arc::clone(context);
    tasks.spawn(async move {
        // However it ended. Of a node that stops it is no failure.
        drop(join_handle.await);
        context.fail(ACTOR_DIED);
    });
    Ok(actor)
}

/// Which replica of meta to start with: the one whose data is here. Others have to ask first: see
/// [`bootstrap`].
fn stored_metadata_incarnation(context: &Context) -> Option<u32> {
    let stored = GroupLog::stored_incarnation(context.stores.log.as_ref(), METADATA_GROUP);
    // What cannot be read turns out when the group is opened.
    stored.unwrap_or(Some(0))
}

/// Connects to the nodes of each new topology and starts its shards.
async fn watch_topology(context: Arc<Context>, actor: ActorRef<NodeMessage>) {
    let mut topology = context.topology.subscribe();
    loop {
        if let Some(topology) = context.topology() {
            if let Err(failure) = features::check_supported(context.config.features, &topology) {
                context.fail(failure);
                return;
            }
            context.network.set_peers(context.peers());
            if actor.cast(NodeMessage::Tick).is_err() {
                return;
            }
        }
        tokio::select! {
            biased; // a stopping node starts nothing
            () = context.stopping.cancelled() => return,
            changed = topology.changed() => if changed.is_err() { return },
        }
    }
}
