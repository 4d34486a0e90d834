//! The simulated cluster: nodes, their disks, their clocks, and the clients around them. What
//! changes who its members are is in `life`, clients at work are in `work`.

mod backup;
mod blobs;
mod clocks;
mod health;
mod lifecycle;
mod rollback;
mod workload;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use heliograph_cluster::{
    Config, InitialMember, Node, NodeFailure, Role, SUPPORTED_FEATURES, ShardHandle, Stores,
    model::ShardId,
};
use heliograph_cluster_api::{
    Clock, Entropy, Env, JoinToken, Principal,
    entities::{EntityHandler, HandlerRegistry},
};
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryKeyDisk, MemoryLog, MemoryLogDisk,
    MemorySnapshotDisk, MemorySnapshots, MemoryStateDisk, MemoryStore,
};
use heliograph_transport::{Capabilities, NodeId, ProtocolRange, SimFabric};
use parking_lot::Mutex;
use rand::{Rng, RngCore, SeedableRng, rngs::SmallRng};
use tokio::{
    sync::Notify,
    task::{JoinHandle, LocalSet},
    time::Instant,
};

use crate::{
    bank::{self, AccountHandler, EntityClients, ObservedBalances, SharedTransferStats},
    checker::DeliveryChecker,
    clients::{self, Relays, SharedChecker},
};

/// Nodes of a simulated cluster, where its shape says nothing else.
pub(crate) const NODES: usize = 3;
/// Shards: several leaders on each node, and still quick to simulate.
const SHARDS: u16 = 4;
/// Replicas of each shard.
const REPLICAS: usize = 3;
/// Mailboxes; each is listened to or polled by one client.
const MAILBOXES: usize = 5;
const SENDERS: usize = 3;
/// Those who let entities give each other something.
const TRANSFER_CLIENTS: usize = 2;
/// How long a healed cluster may take to answer everybody, in simulated time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// What a simulated cluster is formed of.
#[derive(Clone, Copy)]
pub(crate) struct ClusterSpec {
    /// The nodes' zones.
    pub(crate) zones: &'static [&'static str],
    /// How long a node may be silent before its replicas are made anew.
    pub(crate) replace_after: Duration,
}

impl ClusterSpec {
    /// Three nodes whose replicas never move.
    pub(crate) const THREE_NODES: Self =
        Self { zones: &["", "", ""], replace_after: Duration::from_secs(600) };
    /// Five nodes in three zones, of which each can be lost.
    pub(crate) const FIVE_NODES: Self =
        Self { zones: &["a", "b", "c", "a", "b"], replace_after: Duration::from_secs(10) };
}

/// Which release a node runs.
#[derive(Clone, Copy)]
pub(crate) enum Release {
    Previous,
    Current,
}

/// What survives a node's death.
struct Disk {
    log: Arc<MemoryLogDisk>,
    state: MemoryStateDisk,
    snapshots: MemorySnapshotDisk,
    blobs: MemoryBlobDisk,
    keys: MemoryKeyDisk,
}

/// A running node.
struct RunningNode {
    node: Node,
    log: Arc<MemoryLog>,
    state: Arc<MemoryStore>,
    snapshots: Arc<MemorySnapshots>,
    blobs: Arc<MemoryBlobStore>,
    sync_task: JoinHandle<()>,
    /// No sync completes before this time.
    stalled_until: Arc<Mutex<Instant>>,
}

struct SimClock {
    origin: Instant,
    /// Milliseconds by which this node's wall clock is off.
    skew_ms: u64,
    /// Milliseconds by which all wall clocks have jumped.
    jump_ms: Arc<Mutex<i64>>,
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.origin.elapsed().as_millis()).unwrap();
        (1_800_000_000_000 + elapsed + self.skew_ms).saturating_add_signed(*self.jump_ms.lock())
    }
}

struct SimEntropy(Mutex<SmallRng>);

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// The simulated cluster.
pub(crate) struct World {
    seed: u64,
    /// The cluster's.
    cluster_id: [u8; 16],
    spec: ClusterSpec,
    /// Nodes that were asked to go.
    leaving: BTreeSet<usize>,
    /// Nodes that never come back.
    lost: BTreeSet<usize>,
    pub(crate) rng: SmallRng,
    origin: Instant,
    /// Milliseconds by which all wall clocks have jumped.
    clock_jump_ms: Arc<Mutex<i64>>,
    pub(crate) fabric: SimFabric,
    disks: Vec<Disk>,
    running: Vec<Option<RunningNode>>,
    shutdown_tasks: Vec<JoinHandle<()>>,
    relays: Relays,
    checker: SharedChecker,
    entity_clients: EntityClients,
    transfers: SharedTransferStats,
    observed_balances: ObservedBalances,
    clients: LocalSet,
    /// How many senders are at work.
    active_senders: Rc<Cell<usize>>,
    /// The device of each mailbox, registered.
    principals: Vec<Principal>,
    boot_count: u64,
    /// Nodes that run the release before: it announces nothing and knows no features.
    old_release_nodes: BTreeSet<usize>,
    /// What nodes were given to join with.
    join_tokens: BTreeMap<usize, JoinToken>,
}

/// An empty disk.
fn empty_disk() -> Disk {
    Disk {
        log: MemoryLogDisk::new(),
        state: MemoryStateDisk::new(),
        snapshots: MemorySnapshotDisk::new(),
        blobs: MemoryBlobDisk::new(),
        keys: MemoryKeyDisk::new(),
    }
}

pub(crate) fn node_id(index: usize) -> NodeId {
    NodeId(u16::try_from(index + 1).unwrap())
}

impl World {
    /// A cluster of three nodes that is ready.
    pub(crate) async fn start(seed: u64) -> Self {
        Self::start_with_spec(seed, ClusterSpec::THREE_NODES).await
    }

    /// A cluster of this shape that is ready.
    pub(crate) async fn start_with_spec(seed: u64, spec: ClusterSpec) -> Self {
        Self::start_with(seed, spec, BTreeSet::new()).await
    }

    /// A cluster of three nodes of which some run the release before.
    pub(crate) async fn start_with_old_nodes(
        seed: u64,
        old_release_nodes: BTreeSet<usize>,
    ) -> Self {
        Self::start_with(seed, ClusterSpec::THREE_NODES, old_release_nodes).await
    }

    /// Nodes that never ran.
    fn new(seed: u64, spec: ClusterSpec, cluster_id: [u8; 16]) -> Self {
        let node_count = spec.zones.len();
        Self {
            seed,
            cluster_id,
            spec,
            leaving: BTreeSet::new(),
            lost: BTreeSet::new(),
            rng: SmallRng::seed_from_u64(seed),
            origin: Instant::now(),
            clock_jump_ms: Arc::default(),
            fabric: SimFabric::new(seed),
            disks: (0..node_count).map(|_| empty_disk()).collect(),
            running: (0..node_count).map(|_| None).collect(),
            shutdown_tasks: Vec::new(),
            relays: Rc::new(RefCell::new((0..node_count).map(|_| None).collect())),
            checker: Rc::new(RefCell::new(DeliveryChecker::default())),
            entity_clients: Rc::new(RefCell::new((0..node_count).map(|_| None).collect())),
            transfers: SharedTransferStats::default(),
            observed_balances: ObservedBalances::default(),
            clients: LocalSet::new(),
            active_senders: Rc::default(),
            principals: Vec::new(),
            boot_count: 0,
            old_release_nodes: BTreeSet::new(),
            join_tokens: BTreeMap::new(),
        }
    }

    async fn start_with(seed: u64, spec: ClusterSpec, old_release_nodes: BTreeSet<usize>) -> Self {
        let node_count = spec.zones.len();
        let mut world = Self::new(seed, spec, [7; 16]);
        world.old_release_nodes = old_release_nodes;
        for index in 0..node_count {
            world.start_node(index).await;
        }
        world.wait_until_ready().await;
        match world.old_release_nodes.is_empty() {
            true => world.wait_for_features().await,
            false => world.checker.borrow_mut().may_reject_large = true,
        }
        for mailbox in 0..MAILBOXES {
            let relay = world.relays.borrow()[mailbox % node_count].clone();
            let principal = clients::register(relay.unwrap().as_ref(), mailbox).await;
            world.principals.push(principal);
        }
        world
    }

    pub(crate) fn node_count(&self) -> usize {
        self.disks.len()
    }

    pub(crate) fn is_lost(&self, index: usize) -> bool {
        self.lost.contains(&index)
    }

    /// Ends the node for good.
    pub(crate) fn kill_permanently(&mut self, index: usize) {
        self.crash(index);
        self.lost.insert(index);
    }

    pub(crate) fn is_up(&self, index: usize) -> bool {
        self.running[index].is_some()
    }

    fn config(&self, index: usize) -> Config {
        let members = self.spec.zones.iter().enumerate().map(|(index, zone)| InitialMember {
            zone: (*zone).to_owned(),
            ..InitialMember::new(node_id(index), format!("node-{index}:1"))
        });
        let mut config = Config::new(node_id(index), self.cluster_id, members.collect());
        config.shards = SHARDS;
        config.replace_after = self.spec.replace_after;
        config.join_token = self.join_tokens.get(&index).cloned();
        // Small bounds bring checkpoints, snapshots and purges into every run.
        config.checkpoint.max_age = Duration::from_secs(2);
        config.checkpoint.max_snapshot_age = Duration::from_secs(7);
        // Short, so that keys end in the middle of trouble.
        config.key_epoch = Duration::from_secs(6);
        config.clock_jump_confirm_delay = crate::clocks::JUMP_HOLD;
        config
    }

    /// Starts the node on its disk.
    pub(crate) async fn start_node(&mut self, index: usize) {
        self.boot_count += 1;
        let skew_ms = self.rng.random_range(0..2000);
        let disk = &self.disks[index];
        let queued = Arc::new(Notify::new());
        let wake = Arc::clone(&queued);
        let log =
            Arc::new(MemoryLog::new(Arc::clone(&disk.log), Box::new(move || wake.notify_one())));
        let state = Arc::new(MemoryStore::open(&disk.state));
        let rng = SmallRng::seed_from_u64(self.seed ^ self.boot_count << 32);
        let clock = SimClock { origin: self.origin, skew_ms, jump_ms: self.clock_jump_ms.clone() };
        let entropy = SimEntropy(Mutex::new(rng.clone()));
        let entropy = Box::new(move |bytes: &mut [u8]| entropy.fill(bytes));
        let keys = Keyring::open_memory(&disk.keys, entropy, clock.wall_ms()).unwrap();
        let snapshots = MemorySnapshots::open_encrypted(&disk.snapshots, keys.clone()).unwrap();
        let snapshots = Arc::new(snapshots);
        let stalled_until = Arc::new(Mutex::new(Instant::now()));
        let sync_task = tokio::spawn(run_disk_sync(
            Arc::clone(&log),
            queued,
            Arc::clone(&stalled_until),
            rng.clone(),
        ));
        let mut config = self.config(index);
        let env = Env { clock: Arc::new(clock), entropy: Arc::new(SimEntropy(Mutex::new(rng))) };
        let blobs = Arc::new(MemoryBlobStore::open(&disk.blobs));
        let storages = Stores {
            log: log.clone(),
            state: state.clone(),
            snapshots: snapshots.clone(),
            blobs: blobs.clone(),
            keys,
        };
        let mut announcement = Capabilities::new(self.boot_count, SUPPORTED_FEATURES);
        if self.old_release_nodes.contains(&index) {
            announcement = Capabilities { protocols: ProtocolRange::V1, ..Capabilities::new(0, 0) };
        }
        config.features = announcement.features;
        config.entity_handlers =
            HandlerRegistry::new([Arc::new(AccountHandler) as Arc<dyn EntityHandler>]).unwrap();
        let network = self.fabric.start_node_with(node_id(index), announcement);
        let started = Node::start(config, storages, network, env).await;
        let node = started.unwrap_or_else(|error| panic!("node {index}: {error}"));
        self.relays.borrow_mut()[index] = Some(node.relay());
        self.entity_clients.borrow_mut()[index] = Some((self.boot_count, node.entities()));
        self.running[index] =
            Some(RunningNode { node, log, state, snapshots, blobs, sync_task, stalled_until });
    }

    /// Ends the node as `kill -9` and a power cut would: what was not synced is lost, but for a
    /// random part that the disk happened to write.
    pub(crate) fn crash(&mut self, index: usize) {
        let Some(running) = self.running[index].take() else { return };
        self.relays.borrow_mut()[index] = None;
        self.entity_clients.borrow_mut()[index] = None;
        self.fabric.crash(node_id(index));
        let persisted = self.rng.random_range(0..=running.log.pending());
        running.log.crash(persisted);
        running.state.crash();
        running.snapshots.crash();
        running.blobs.crash();
        self.disks[index].keys = self.disks[index].keys.detach();
        running.sync_task.abort();
        // The tasks of the dead end; network and disks take nothing from them any more.
        self.shutdown_tasks.push(tokio::spawn(running.node.shutdown(Duration::ZERO)));
    }

    /// Puts another release on a node that is down.
    pub(crate) fn set_release(&mut self, index: usize, release: Release) {
        assert!(!self.is_up(index));
        match release {
            Release::Previous => self.old_release_nodes.insert(index),
            Release::Current => self.old_release_nodes.remove(&index),
        };
    }

    /// What each running node has switched on, as far as it has heard.
    pub(crate) fn features(&self) -> Vec<u64> {
        let topologies =
            self.running.iter().flatten().filter_map(|running| running.node.topology());
        topologies.map(|topology| topology.features).collect()
    }

    /// Waits until all that this release knows is on, on every running node.
    pub(crate) async fn wait_for_features(&self) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        while self.features().iter().any(|features| *features != SUPPORTED_FEATURES) {
            assert!(Instant::now() < deadline, "seed {}: {:?}", self.seed, self.features());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits until a node gives up, and answers why.
    pub(crate) async fn wait_for_failure(&self, index: usize) -> NodeFailure {
        let running = self.running[index].as_ref().unwrap();
        tokio::time::timeout(SETTLE_TIMEOUT, running.node.failed()).await.expect("it fails")
    }

    pub(crate) async fn wait_until_ready(&mut self) {
        for (index, running) in self.running.iter().enumerate() {
            let Some(running) = running else { continue };
            if self.leaving.contains(&index) {
                continue;
            }
            let ready = tokio::time::timeout(SETTLE_TIMEOUT, running.node.ready()).await;
            let reason = running.node.not_ready_reason();
            ready
                .unwrap_or_else(|_| panic!("node {index} is not ready: {reason:?}"))
                .unwrap_or_else(|failure| panic!("node {index} failed: {failure}"));
        }
    }

    /// Waits until leaders are spread evenly.
    pub(crate) async fn wait_until_balanced(&self) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let leader_counts: Vec<usize> =
                (0..self.node_count()).map(|index| self.leader_count(index)).collect();
            let (min, max) =
                (leader_counts.iter().min().unwrap(), leader_counts.iter().max().unwrap());
            if leader_counts.iter().sum::<usize>() == usize::from(SHARDS) && max - min <= 1 {
                return;
            }
            assert!(Instant::now() < deadline, "seed {}: leaders {leader_counts:?}", self.seed);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The node that leads and acts; there must be one.
    pub(crate) fn leader_of(&self, shard: ShardId) -> usize {
        let has_lease = |running: &RunningNode| {
            running.node.shards().get(shard).is_some_and(|s| s.fence().is_some())
        };
        let leader =
            self.running.iter().position(|running| running.as_ref().is_some_and(has_lease));
        leader.expect("somebody leads")
    }

    fn leader_count(&self, index: usize) -> usize {
        let Some(running) = &self.running[index] else { return 0 };
        let shards = running.node.shards().all();
        shards.iter().filter(|shard| shard.fence().is_some()).count()
    }

    /// Waits until every shard has a leader that may act; answers how long that took.
    pub(crate) async fn wait_for_leaders(&self) -> Duration {
        let start = Instant::now();
        while (0..self.node_count()).map(|index| self.leader_count(index)).sum::<usize>()
            < usize::from(SHARDS)
        {
            assert!(start.elapsed() < SETTLE_TIMEOUT, "seed {}: no leaders", self.seed);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        start.elapsed()
    }

    /// A number that two runs share if the same happened in them: the same frames at the same
    /// times, the same promises to the same clients.
    pub(crate) fn history_hash(&self) -> u64 {
        // Its keys are fixed, unlike those of `RandomState`.
        let mut hasher = std::hash::DefaultHasher::new();
        self.fabric.trace_hash().hash(&mut hasher);
        self.origin.elapsed().hash(&mut hasher);
        self.checker.borrow().hash(&mut hasher);
        self.transfers.borrow().hash(&mut hasher);
        hasher.finish()
    }

    /// Checks the promises to clients and the equality of replicas.
    pub(crate) async fn check(&mut self) {
        self.check_deliveries();
        if self.supports_entities() {
            let node = &self.running.iter().flatten().next().expect("a node is up").node;
            let transfers = self.transfers.borrow().clone();
            bank::check(&node.entities(), node.relay().as_ref(), &transfers, SETTLE_TIMEOUT).await;
        }
        for shard in (0..SHARDS).map(ShardId) {
            self.check_replicas(shard).await;
        }
    }

    /// Whether all nodes do: the release before does not.
    fn supports_entities(&self) -> bool {
        self.old_release_nodes.is_empty()
    }

    fn check_deliveries(&self) {
        let checker = self.checker.borrow();
        checker.check().unwrap_or_else(|violation| panic!("seed {}: {violation}", self.seed));
        assert!(checker.accepted_count(|_| true) > 0, "seed {}: nothing was accepted", self.seed);
        let large = checker.accepted_count(clients::is_large);
        assert!(
            large > 0 || !self.old_release_nodes.is_empty(),
            "seed {}: nothing large was",
            self.seed
        );
    }

    fn replicas(&self, shard: ShardId) -> Vec<ShardHandle> {
        self.running
            .iter()
            .flatten()
            .filter_map(|running| running.node.shards().get(shard))
            .collect()
    }

    /// Replicas that have applied the same entries hold the same rows.
    async fn check_replicas(&self, shard: ShardId) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            // A node that just lost its replica may still be letting go of it.
            let replicas = self.replicas(shard);
            let applied: Vec<u64> = replicas.iter().map(ShardHandle::applied_index).collect();
            if replicas.len() == REPLICAS && applied.iter().all(|index| *index == applied[0]) {
                let digests: Vec<_> =
                    replicas.iter().map(|replica| replica.digest().unwrap()).collect();
                assert!(
                    digests.iter().all(|digest| *digest == digests[0]),
                    "seed {}: replicas of {shard:?} differ at index {}",
                    self.seed,
                    applied[0]
                );
                return;
            }
            assert!(
                Instant::now() < deadline,
                "seed {}: {shard:?} is applied up to {applied:?}",
                self.seed
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// For `span`, at no moment have two nodes the licence to act for one shard.
    pub(crate) async fn check_leases_exclusive(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            for shard in (0..SHARDS).map(ShardId) {
                let replicas = self.replicas(shard);
                let lease_holders =
                    replicas.iter().filter(|replica| replica.fence().is_some()).count();
                assert!(
                    lease_holders <= 1,
                    "seed {}: {lease_holders} act for {shard:?}",
                    self.seed
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// At most one node acts for a shard in a term.
    pub(crate) fn check_one_leader_per_term(&self) {
        for shard in (0..SHARDS).map(ShardId) {
            let mut leaders = std::collections::BTreeMap::new();
            for (index, running) in self.running.iter().enumerate() {
                let Some(handle) =
                    running.as_ref().and_then(|running| running.node.shards().get(shard))
                else {
                    continue;
                };
                let leadership = *handle.leadership().borrow();
                if leadership.role == Role::Leader {
                    let other = leaders.insert(leadership.term, index);
                    assert_eq!(other, None, "two leaders of {shard:?} in {}", leadership.term);
                }
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {}: the history until then is {:016x}", self.seed, self.history_hash());
        }
    }
}

/// The disk: syncs what is queued after a while, now and then after a long while.
async fn run_disk_sync(
    log: Arc<MemoryLog>,
    queued: Arc<Notify>,
    stalled_until: Arc<Mutex<Instant>>,
    mut rng: SmallRng,
) {
    loop {
        queued.notified().await;
        let micros = match rng.random_range(0..100) {
            0 => rng.random_range(5_000..60_000),
            _ => rng.random_range(50..1_500),
        };
        tokio::time::sleep(Duration::from_micros(micros)).await;
        let until = *stalled_until.lock();
        if until > Instant::now() {
            tokio::time::sleep_until(until).await;
        }
        log.sync();
    }
}
