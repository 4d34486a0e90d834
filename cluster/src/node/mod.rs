//! A cluster node, which ties together storage, networking, Raft groups, actors and message
//! delivery.

pub(crate) mod actor;
pub(crate) mod context;
pub(crate) mod heartbeat_actor;
mod local_replica;
pub(crate) mod rpc_handler;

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
    LeaderTable, LocalShards,
    admin::{AdminService, controller_handle::ControllerHandle},
    blobs::{self, ClusterBlobs},
    config::{Config, ConfigError, Stores},
    coordination::bootstrap,
    integrity::{self, IntegrityState},
    membership::failure_detector::FailureDetector,
    metadata::{features, group_ids::METADATA_GROUP, topology::Topology},
    node::{
        actor::{NodeActor, NodeArguments},
        context::Context,
        rpc_handler::RpcHandler,
    },
    process::failure::NodeFailure,
    raft::GroupLog,
    relay::RelayService,
    replicas::request::NodeMessage,
    shard::handle::ShardObserver,
};

const ACTOR_DIED: NodeFailure = NodeFailure::ActorDied("node");
/// The interval at which [`Node::ready`] polls replica health, which has no change notification.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The reason why a node failed to start.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The node hit a fatal error during startup.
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
    /// Starts a node on the given stores and network. The node joins the cluster in the background,
    /// and [`Node::ready`] waits for that.
    ///
    /// # Errors
    /// Returns [`StartError::Config`] for an invalid configuration, and [`StartError::Failure`] if
    /// a store is unusable.
    pub fn start(
        config: Config,
        stores: Stores,
        network: Arc<dyn Network>,
        env: Env,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Box the future to reduce build times. An `async fn` is compiled where it is awaited, so
        // Raft and the actors would be recompiled for every binary that starts a node.
        Box::pin(Self::start_inner(config, stores, network, env))
    }

    async fn start_inner(
        config: Config,
        stores: Stores,
        network: Arc<dyn Network>,
        env: Env,
    ) -> Result<Self, StartError> {
        config.validate()?;
        let storage_id = crate::process::storage_id::load_or_create(&stores, &env)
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
        tasks.spawn(crate::readiness::track_initial_catch_up(Arc::clone(&context)));
        tasks.spawn(crate::coordination::disk_watchdog::run(Arc::clone(&context)));
        tasks.spawn(crate::readiness::monitor::run(Arc::clone(&context)));
        tasks.spawn(crate::coordination::drain::undrain_after_restart(Arc::clone(&context)));
        tasks.spawn(blobs::run_repair_loop(Arc::clone(&context)));
        tasks.spawn(integrity::run_monitor(Arc::clone(&context)));
        tasks.spawn(integrity::compare_periodically(Arc::clone(&context)));
        let bootstrap_context = Arc::clone(&context);
        tasks.spawn(async move {
            tokio::select! {
                biased; // Do not bootstrap or join during shutdown.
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

    /// Returns the messaging API for frontends.
    pub fn relay(&self) -> Arc<dyn Relay> {
        self.relay_service.relay()
    }

    /// Returns the API for the cluster's entities.
    pub fn entities(&self) -> Entities {
        self.relay_service.entities()
    }

    /// Returns the API for blobs, which hold data that is too large for the Raft log.
    pub fn blobs(&self) -> Arc<dyn BlobService> {
        Arc::new(ClusterBlobs(Arc::clone(&self.context)))
    }

    /// Returns the cluster administration API.
    pub fn admin(&self) -> Arc<dyn ClusterAdmin> {
        Arc::new(AdminService::new(&self.context, &self.relay_service))
    }

    /// Returns this node's alarms.
    pub fn alarms(&self) -> Alarms {
        self.context.alarms.clone()
    }

    /// Returns the current topology, or `None` before the cluster is bootstrapped.
    pub fn topology(&self) -> Option<Arc<Topology>> {
        self.context.topology()
    }

    /// Returns the shard replicas that run on this node.
    pub fn shards(&self) -> Arc<LocalShards> {
        Arc::clone(&self.context.shards)
    }

    /// Waits until this node has joined the cluster, its replicas have caught up, and every shard
    /// has a known leader.
    ///
    /// # Errors
    /// Returns the [`NodeFailure`] if the node fails before it becomes ready.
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
                biased; // Check for a failure first.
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

    /// Returns the reason why this node is not ready, or `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<&'static str> {
        self.context.not_ready_reason()
    }

    /// Waits for a fatal node failure, after which the process should exit.
    pub async fn failed(&self) -> NodeFailure {
        let mut failure = self.context.failure.subscribe();
        let failed = failure.wait_for(Option::is_some).await;
        failed.ok().and_then(|failure| failure.clone()).unwrap_or(ACTOR_DIED)
    }

    /// Waits until this node's disk fails and returns the reason.
    ///
    /// The node keeps serving requests that need no local disk. Restart the process once the disk
    /// is healthy.
    pub async fn disk_failed(&self) -> Arc<str> {
        self.context.disk_health.wait_for_failure().await
    }

    /// Waits until an operator requests that this node drains.
    pub async fn drain_requested(&self) {
        self.wait_for_topology(|context| context.is_drain_requested(context.local_id())).await;
    }

    /// Waits until no drain is requested for this node.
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

    /// Marks the node as not ready and transfers its leaderships to other nodes.
    ///
    /// Returns when all leaderships have moved or `timeout` expires. The node keeps serving its
    /// existing client connections.
    pub async fn drain(&self, timeout: Duration) {
        crate::coordination::drain::start(&self.context);
        self.transfer_leaderships(timeout).await;
    }

    /// Transfers all leaderships to other nodes. Returns when they have moved or `timeout` expires.
    pub async fn transfer_leaderships(&self, timeout: Duration) {
        let remaining = crate::coordination::drain::transfer_leaderships(
            &self.context,
            Instant::now() + timeout,
        )
        .await;
        if remaining > 0 {
            tracing::warn!(
                remaining,
                "leadership transfers timed out, remaining groups will hold elections"
            );
        }
    }

    /// Drains the node and shuts it down.
    ///
    /// The node flushes pending acknowledgments, then stops Raft, the actors, the network and the
    /// log. `timeout` applies separately to the leadership transfers and to the flush. The
    /// remaining steps take a little extra time.
    pub async fn shutdown(self, timeout: Duration) {
        let context = &self.context;
        self.drain(timeout).await;
        self.relay_service.drain(timeout).await;
        context.stopping.cancel();
        for group in context.all_groups() {
            // A failed disk cannot store a checkpoint.
            if context.disk_health.has_failed() {
                continue;
            }
            if let Err(error) = group.state.checkpoint().await {
                tracing::warn!(group = group.id.0, %error, "final checkpoint failed, state will be recovered from the log");
            }
            if let Err(error) = group.raft.shutdown().await {
                tracing::warn!(group = group.id.0, %error, "Raft did not shut down cleanly");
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

/// Spawns the node actor. If the actor exits unexpectedly, the node fails.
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
        // Any exit of the actor is fatal, except during shutdown, when `fail` does nothing.
        drop(join_handle.await);
        context.fail(ACTOR_DIED);
    });
    Ok(actor)
}

/// Returns the incarnation of the metadata replica on disk. If there is none, [`bootstrap`] gets
/// the incarnation from the cluster.
fn stored_metadata_incarnation(context: &Context) -> Option<u32> {
    let stored = GroupLog::stored_incarnation(context.stores.log.as_ref(), METADATA_GROUP);
    // A read error surfaces later, when the group is opened.
    stored.unwrap_or(Some(0))
}

/// Updates the peer list and reconciles local replicas after each topology change.
async fn watch_topology(context: Arc<Context>, actor: ActorRef<NodeMessage>) {
    let mut topology = context.topology.subscribe();
    loop {
        if let Some(topology) = context.topology() {
            let missing = features::missing(context.config.features, &topology);
            if missing != 0 {
                context.fail(NodeFailure::FeaturesMissing { missing });
                return;
            }
            context.network.set_peers(context.peers());
            if actor.cast(NodeMessage::Tick).is_err() {
                return;
            }
        }
        tokio::select! {
            biased; // Do not start replicas during shutdown.
            () = context.stopping.cancelled() => return,
            changed = topology.changed() => if changed.is_err() { return },
        }
    }
}
