//! The simulated cluster: its nodes, disks, clocks and clients.
//!
//! Membership changes are in `lifecycle`, and client traffic is in `workload`.

mod backup;
mod blobs;
mod clocks;
mod desired;
mod health;
mod joining;
mod lifecycle;
mod regions;
mod rollback;
mod splits;
mod workload;

pub(crate) use self::{
    backup::Backup,
    joining::{add_seeds, use_only_seeds},
    rollback::DiskSnapshot,
};
pub(crate) use crate::sim_node::node_id;

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    hash::{Hash, Hasher},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use heliograph_cluster::{
    Config, InitialMember, NodeFailure, RaftRole, SUPPORTED_FEATURES, ShardHandle, model::ShardId,
};
use heliograph_cluster_api::{
    Clock as _, Feature, JoinToken, Principal, entities::HandlerRegistry,
};
use heliograph_testkit::eventually;
use heliograph_transport::{Capabilities, SimFabric};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::{
    task::{JoinHandle, LocalSet},
    time::Instant,
};

use crate::{
    bank::{self, ACCOUNT_HANDLER, EntityClients, ObservedBalances, SharedTransferStats},
    checker::DeliveryChecker,
    clients::{self, Relays, SharedChecker},
    sim_node::{Disk, SimClock, SimNode, sim_env},
};

/// The default number of nodes in a simulated cluster.
pub(crate) const NODES: usize = 3;
/// The initial number of shards. Four shards give a node more than one leadership and are still quick to
/// simulate.
const SHARDS: u16 = 4;
/// The number of replicas per shard.
const REPLICAS: usize = 3;
/// The number of mailboxes. One client subscribes to or polls each mailbox.
pub(crate) const MAILBOXES: usize = 5;
const SENDERS: usize = 3;
/// The number of clients that transfer money between account entities.
const TRANSFER_CLIENTS: usize = 2;
/// Maximum simulated time for the cluster to complete all outstanding requests after all injected
/// faults have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The layout of a simulated cluster.
#[derive(Clone, Copy)]
pub(crate) struct ClusterSpec {
    /// The zone of each node.
    pub(crate) zones: &'static [&'static str],
    /// Time after which an unreachable node's replicas are re-created on other nodes.
    pub(crate) replace_after: Duration,
    /// Whether shards are split while the cluster has more nodes than shards.
    pub(crate) splits_automatically: bool,
}

impl ClusterSpec {
    /// Three nodes whose replicas never move.
    pub(crate) const THREE_NODES: Self = Self {
        zones: &["", "", ""],
        replace_after: Duration::from_secs(600),
        splits_automatically: false,
    };
    /// A cluster of five nodes in three zones. If any one node is lost, its replicas can be
    /// re-created on the other nodes.
    pub(crate) const FIVE_NODES: Self = Self {
        zones: &["a", "b", "c", "a", "b"],
        replace_after: Duration::from_secs(10),
        splits_automatically: false,
    };
}

/// The software release that a node runs.
#[derive(Clone, Copy)]
pub(crate) enum Release {
    Previous,
    Current,
}

/// The simulated cluster, with its network, disks and clients.
pub(crate) struct World {
    seed: u64,
    cluster_id: [u8; 16],
    spec: ClusterSpec,
    /// Nodes whose removal has been requested.
    leaving: BTreeSet<usize>,
    /// Nodes that are permanently down.
    lost: BTreeSet<usize>,
    pub(crate) rng: SmallRng,
    origin: Instant,
    /// Milliseconds by which all wall clocks have jumped.
    clock_jump_ms: Arc<Mutex<i64>>,
    /// Milliseconds by which the clock of each node is ahead, from the node's next start.
    pub(crate) clock_errors_ms: Vec<u64>,
    pub(crate) fabric: SimFabric,
    disks: Vec<Disk>,
    running: Vec<Option<SimNode>>,
    shutdown_tasks: Vec<JoinHandle<()>>,
    relays: Relays,
    checker: SharedChecker,
    entity_clients: EntityClients,
    transfers: SharedTransferStats,
    observed_balances: ObservedBalances,
    clients: LocalSet,
    /// The number of sender clients that are still running.
    active_senders: Rc<Cell<usize>>,
    /// The registered device of each mailbox.
    principals: Vec<Principal>,
    /// The mailboxes with which tests across regions measure stalls.
    probe_mailboxes: Vec<regions::ProbeMailbox>,
    boot_count: u64,
    /// Indexes of the nodes that imitate a previous release, which lacks `Feature::Format3`.
    old_release_nodes: BTreeSet<usize>,
    /// The join token issued to each node.
    join_tokens: BTreeMap<usize, JoinToken>,
    /// Changes the configuration of each node that starts.
    pub(crate) configure: fn(&mut Config),
}

impl World {
    /// Starts a three-node cluster and waits until it is ready.
    pub(crate) async fn start(seed: u64) -> Self {
        Self::start_with_spec(seed, ClusterSpec::THREE_NODES).await
    }

    /// Starts a cluster with the given layout and waits until it is ready.
    pub(crate) async fn start_with_spec(seed: u64, spec: ClusterSpec) -> Self {
        Self::start_with(seed, spec, BTreeSet::new()).await
    }

    /// Starts a three-node cluster in which the given nodes run the previous release.
    pub(crate) async fn start_with_old_nodes(
        seed: u64,
        old_release_nodes: BTreeSet<usize>,
    ) -> Self {
        Self::start_with(seed, ClusterSpec::THREE_NODES, old_release_nodes).await
    }

    /// Creates a cluster whose nodes have empty disks and are not started.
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
            clock_errors_ms: Vec::new(),
            fabric: SimFabric::new(seed),
            disks: (0..node_count).map(|_| Disk::empty()).collect(),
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
            probe_mailboxes: Vec::new(),
            boot_count: 0,
            old_release_nodes: BTreeSet::new(),
            join_tokens: BTreeMap::new(),
            configure: |_| {},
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
        world.register_devices().await;
        world
    }

    async fn register_devices(&mut self) {
        for mailbox in 0..MAILBOXES {
            let relay = self.relays.borrow()[mailbox % self.node_count()].clone();
            let principal = clients::register(relay.unwrap().as_ref(), mailbox).await;
            self.principals.push(principal);
        }
    }

    pub(crate) fn node_count(&self) -> usize {
        self.disks.len()
    }

    pub(crate) fn is_lost(&self, index: usize) -> bool {
        self.lost.contains(&index)
    }

    /// Crashes a node and never restarts it.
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
        if self.spec.zones.len() == 1 {
            config.replicas = 1;
        }
        config.splits_automatically = self.spec.splits_automatically;
        config.replace_after = self.spec.replace_after;
        config.replace_zone_after = self.spec.replace_after * 6;
        config.join_token = self.join_tokens.get(&index).cloned();
        // Save the applied state and take Raft snapshots often, so that even a short test includes
        // these operations and the log purges that follow them.
        config.checkpoint.max_age = Duration::from_secs(2);
        config.checkpoint.max_snapshot_age = Duration::from_secs(7);
        // Use a short interval, so that the storage encryption keys rotate while the test injects
        // faults.
        config.key_rotation_interval = Duration::from_secs(6);
        config.clock_jump_confirm_delay = crate::clocks::JUMP_HOLD;
        (self.configure)(&mut config);
        config
    }

    /// Starts a node with its existing disk.
    pub(crate) async fn start_node(&mut self, index: usize) {
        self.boot_count += 1;
        let skew_ms =
            self.rng.random_range(0..2000) + self.clock_errors_ms.get(index).unwrap_or(&0);
        let rng = SmallRng::seed_from_u64(self.seed ^ self.boot_count << 32);
        let clock = SimClock { origin: self.origin, skew_ms, jump_ms: self.clock_jump_ms.clone() };
        let keys = self.disks[index].open_keys(rng.clone(), clock.wall_ms());
        let disk = self.disks[index].open(keys).with_sync_delay(random_sync_delay(rng.clone()));
        let mut config = self.config(index);
        let is_old = self.old_release_nodes.contains(&index);
        let features = SUPPORTED_FEATURES & !if is_old { Feature::Format3.bit() } else { 0 };
        let announcement = Capabilities::new(self.boot_count, features);
        config.features = announcement.features;
        config.entity_handlers = HandlerRegistry::new([ACCOUNT_HANDLER]).unwrap();
        let network = self.fabric.start_node_with(node_id(index), announcement);
        self.fabric.set_address(node_id(index), format!("node-{index}:1"));
        self.fabric.set_zone(node_id(index), self.spec.zones.get(index).unwrap_or(&&*config.zone));
        let running = SimNode::start(config, disk, network, sim_env(clock, rng)).await;
        self.relays.borrow_mut()[index] = Some(running.node.relay());
        self.entity_clients.borrow_mut()[index] = Some((self.boot_count, running.node.entities()));
        self.running[index] = Some(running);
    }

    /// Crashes a node as a power failure would. Unsynced writes are lost, except for a random
    /// prefix of the log writes.
    pub(crate) fn crash(&mut self, index: usize) {
        let Some(running) = self.running[index].take() else { return };
        self.relays.borrow_mut()[index] = None;
        self.entity_clients.borrow_mut()[index] = None;
        let persisted = self.rng.random_range(0..=running.disk.log.pending());
        running.disk.crash_stores();
        self.disks[index].keys = self.disks[index].keys.detach();
        self.shutdown_tasks.push(running.crash(&self.fabric, persisted));
    }

    /// Empties the state database of a stopped node, which then rebuilds it from its log.
    pub(crate) fn erase_state(&mut self, index: usize) {
        self.disks[index].state = Disk::empty().state;
    }

    /// Changes the release of a stopped node.
    pub(crate) fn set_release(&mut self, index: usize, release: Release) {
        assert!(!self.is_up(index));
        match release {
            Release::Previous => self.old_release_nodes.insert(index),
            Release::Current => self.old_release_nodes.remove(&index),
        };
    }

    /// Returns, for each running node, the bit mask of the optional cluster features that the node
    /// knows to be enabled.
    pub(crate) fn features(&self) -> Vec<u64> {
        let topologies =
            self.running.iter().flatten().filter_map(|running| running.node.topology());
        topologies.map(|topology| topology.features).collect()
    }

    /// Waits until every running node knows that all optional cluster features of this release are
    /// enabled.
    pub(crate) async fn wait_for_features(&self) {
        eventually("all features are enabled", SETTLE_TIMEOUT, async || {
            let enabled = self.features();
            if enabled.iter().all(|bits| *bits == SUPPORTED_FEATURES) {
                Ok(())
            } else {
                Err(enabled)
            }
        })
        .await;
    }

    /// Waits until the node with this index stops because of a fatal error, and returns that error.
    pub(crate) async fn wait_for_failure(&self, index: usize) -> NodeFailure {
        let running = self.running[index].as_ref().unwrap();
        tokio::time::timeout(SETTLE_TIMEOUT, running.node.failed())
            .await
            .expect("the node should fail")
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

    /// Waits until every shard has a leader, and all nodes lead about the same number of shards.
    pub(crate) async fn wait_until_balanced(&self) {
        eventually("leaders are balanced", SETTLE_TIMEOUT, async || {
            let leader_counts: Vec<usize> =
                (0..self.node_count()).map(|index| self.leader_count(index)).collect();
            let (min, max) =
                (leader_counts.iter().min().unwrap(), leader_counts.iter().max().unwrap());
            let all_led = leader_counts.iter().sum::<usize>() == usize::from(self.shard_count());
            if all_led && max - min <= 1 { Ok(()) } else { Err(leader_counts) }
        })
        .await;
    }

    /// Returns the node that holds the shard's leader lease. Panics if there is none.
    pub(crate) fn leader_of(&self, shard: ShardId) -> usize {
        let has_lease = |running: &SimNode| {
            running.node.shards().get(shard).is_some_and(|s| s.fence().is_some())
        };
        let leader =
            self.running.iter().position(|running| running.as_ref().is_some_and(has_lease));
        leader.expect("the shard should have a leader")
    }

    pub(crate) fn leader_count(&self, index: usize) -> usize {
        let Some(running) = &self.running[index] else { return 0 };
        let shards = running.node.shards().all();
        shards.iter().filter(|shard| shard.fence().is_some()).count()
    }

    /// Waits until every shard has a leader with a lease, and returns the elapsed time.
    pub(crate) async fn wait_for_leaders(&self) -> Duration {
        let start = Instant::now();
        eventually("every shard has a leader", SETTLE_TIMEOUT, async || {
            (0..self.node_count()).map(|index| self.leader_count(index)).sum::<usize>()
                >= usize::from(self.shard_count())
        })
        .await;
        start.elapsed()
    }

    /// Returns a hash of the run's network frames, timing and client results. Identical runs have
    /// the same hash.
    pub(crate) fn history_hash(&self) -> u64 {
        // `DefaultHasher::new` uses fixed keys, unlike `RandomState`.
        let mut hasher = std::hash::DefaultHasher::new();
        self.fabric.trace_hash().hash(&mut hasher);
        self.origin.elapsed().hash(&mut hasher);
        self.checker.borrow().hash(&mut hasher);
        self.transfers.borrow().hash(&mut hasher);
        hasher.finish()
    }

    /// Checks that all messages and money transfers were handled correctly, and that all replicas
    /// of each shard hold identical data.
    pub(crate) async fn check(&mut self) {
        self.check_deliveries();
        let node = &self
            .running
            .iter()
            .flatten()
            .next()
            .expect("at least one node should be running")
            .node;
        let transfers = self.transfers.borrow().clone();
        bank::check(&node.entities(), node.relay().as_ref(), &transfers, SETTLE_TIMEOUT).await;
        for shard in (0..self.shard_count()).map(ShardId) {
            self.check_replicas(shard).await;
        }
    }

    fn check_deliveries(&self) {
        let checker = self.checker.borrow();
        checker.check().unwrap_or_else(|violation| panic!("seed {}: {violation}", self.seed));
        assert!(
            checker.accepted_count(|_| true) > 0,
            "seed {}: at least one message should have been accepted",
            self.seed
        );
        let large = checker.accepted_count(clients::is_large);
        assert!(
            large > 0,
            "seed {}: at least one large message should have been accepted",
            self.seed
        );
    }

    pub(crate) fn replicas(&self, shard: ShardId) -> Vec<ShardHandle> {
        self.running
            .iter()
            .flatten()
            .filter_map(|running| running.node.shards().get(shard))
            .collect()
    }

    /// Waits until a shard's replicas have applied the same entries, and checks that their rows are
    /// identical.
    async fn check_replicas(&self, shard: ShardId) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            // The shard may briefly have too many replicas, so retry in that case. After a replica
            // moves to another node, the old node needs time to delete its copy.
            let replicas = self.replicas(shard);
            let applied: Vec<u64> =
                replicas.iter().map(|replica| replica.applied_index()).collect();
            let expected = usize::from(self.topology().settings.replicas);
            if replicas.len() == expected && applied.iter().all(|index| *index == applied[0]) {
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
                "seed {}: replicas of {shard:?} did not converge, applied indexes: {applied:?}",
                self.seed
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Checks for `duration` that no two nodes hold the leader lease of the same shard at once.
    pub(crate) async fn check_leases_exclusive(&self, duration: Duration) {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            for shard in (0..self.shard_count()).map(ShardId) {
                let replicas = self.replicas(shard);
                let lease_holders =
                    replicas.iter().filter(|replica| replica.fence().is_some()).count();
                assert!(
                    lease_holders <= 1,
                    "seed {}: {lease_holders} nodes hold the leader lease of {shard:?}",
                    self.seed
                );
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Checks that each shard has at most one leader per term.
    pub(crate) fn check_one_leader_per_term(&self) {
        for shard in (0..self.shard_count()).map(ShardId) {
            let mut leaders = std::collections::BTreeMap::new();
            for (index, running) in self.running.iter().enumerate() {
                let Some(handle) =
                    running.as_ref().and_then(|running| running.node.shards().get(shard))
                else {
                    continue;
                };
                let leadership = *handle.leadership().borrow();
                if leadership.role == RaftRole::Leader {
                    let other = leaders.insert(leadership.term, index);
                    assert_eq!(
                        other, None,
                        "{shard:?} has two leaders in term {}",
                        leadership.term
                    );
                }
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "seed {}: history hash at the time of the failure: {:016x}",
                self.seed,
                self.history_hash()
            );
        }
    }
}

/// Returns a source of random, occasionally long durations for the syncs of a disk.
fn random_sync_delay(mut rng: SmallRng) -> impl FnMut() -> Duration + Send {
    move || {
        Duration::from_micros(match rng.random_range(0..100) {
            0 => rng.random_range(5_000..60_000),
            _ => rng.random_range(50..1_500),
        })
    }
}
