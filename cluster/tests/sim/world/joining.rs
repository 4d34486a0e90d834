//! Nodes that find, create and join the simulated cluster through seed addresses.

use std::time::Duration;

use heliograph_cluster::{Config, Node};
use heliograph_cluster_api::admin::{
    AdminCommand, AdminError, AdminOutcome, AlarmKind, DesiredState,
};
use heliograph_storage::Keyring;
use heliograph_testkit::eventually;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::time::Instant;

use super::{
    ClusterSpec, Disk, SETTLE_TIMEOUT, SimClock, SimNode, World, node_id, random_sync_delay,
    sim_env,
};
use crate::clients::registration;

/// The `replace_after` of nodes with seeds. It is longer than any restart in these tests.
const REPLACE_AFTER: Duration = Duration::from_secs(45);

/// Gives a node seeds in addition to its initial members, as the binary does.
pub(crate) fn add_seeds(config: &mut Config) {
    config.seeds = (0..3).map(|index| format!("node-{index}:1")).collect();
    config.replace_after = REPLACE_AFTER;
    config.address = Some(format!("node-{}:1", config.node.0 - 1));
}

/// Gives a node a configuration that does not depend on the cluster's size.
pub(crate) fn use_only_seeds(config: &mut Config) {
    add_seeds(config);
    config.members.clear();
}

impl World {
    /// Starts nodes that have only seeds, without creating a cluster.
    pub(crate) async fn start_waiting(seed: u64, nodes: usize) -> Self {
        let spec = ClusterSpec { zones: &[""; 5][..nodes], ..ClusterSpec::THREE_NODES };
        let mut world = Self::new(seed, spec, [7; 16]);
        world.configure = use_only_seeds;
        for index in 0..nodes {
            world.start_node(index).await;
        }
        world
    }

    /// Registers a new device through the node. Returns `true` if the node accepts it.
    pub(crate) async fn try_register(&mut self, index: usize) -> bool {
        let request = registration(self.rng.random_range(1_000..1_000_000));
        let deadline = Instant::now() + Duration::from_secs(3);
        self.node(index).relay().register(request, deadline).await.is_ok()
    }

    /// Creates a cluster of nodes that have only seeds, and waits until it is ready.
    pub(crate) async fn start_with_seeds(seed: u64, nodes: usize) -> Self {
        let mut world = Self::start_waiting(seed, nodes).await;
        world.init().await;
        world
    }

    /// Starts three configured members whose `replace_after` is the same as with seeds.
    pub(crate) async fn start_with_short_replace_after(seed: u64) -> Self {
        let spec = ClusterSpec { replace_after: REPLACE_AFTER, ..ClusterSpec::THREE_NODES };
        Self::start_with(seed, spec, [].into()).await
    }

    /// Starts configured members whose configuration is changed by `configure`.
    pub(crate) async fn start_configured(
        seed: u64,
        spec: ClusterSpec,
        configure: fn(&mut Config),
    ) -> Self {
        let mut world = Self::new(seed, spec, [7; 16]);
        world.configure = configure;
        for index in 0..world.node_count() {
            world.start_node(index).await;
        }
        world.wait_until_ready().await;
        world.register_devices().await;
        world
    }

    /// Deletes the checkpoints of a stopped node, which must then apply its logs again.
    pub(crate) fn wipe_checkpoints(&mut self, index: usize) {
        self.disks[index].state = Disk::empty().state;
    }

    /// Runs `cluster init` for all nodes on the last node, and waits until they are ready.
    pub(crate) async fn init(&mut self) {
        let (last, nodes) = (self.node_count() - 1, u16::try_from(self.node_count()).unwrap());
        eventually("the cluster exists", SETTLE_TIMEOUT, async || {
            self.try_init(last, nodes).await == Ok(AdminOutcome::Done)
        })
        .await;
        self.wait_until_ready().await;
        self.register_devices().await;
    }

    /// Asks one node, once, to create a cluster of the nodes 1 to `nodes`.
    pub(crate) async fn try_init(
        &self,
        index: usize,
        nodes: u16,
    ) -> Result<AdminOutcome, AdminError> {
        let initial =
            DesiredState { nodes: Some((1..=nodes).collect()), ..DesiredState::default() };
        let deadline = Instant::now() + Duration::from_secs(10);
        self.node(index).admin().execute(AdminCommand::Init { initial }, deadline).await
    }

    /// Starts one more node with an empty disk and without a join token. Returns its index.
    pub(crate) async fn start_new_node(&mut self) -> usize {
        let index = self.node_count();
        self.disks.push(Disk::empty());
        self.running.push(None);
        self.relays.borrow_mut().push(None);
        self.entity_clients.borrow_mut().push(None);
        self.start_node(index).await;
        index
    }

    /// Crashes the nodes at the same time, and restarts them with empty disks.
    pub(crate) async fn lose_disks(&mut self, indexes: &[usize]) {
        for &index in indexes {
            self.crash(index);
            self.wipe_disk(index);
        }
        for &index in indexes {
            self.start_node(index).await;
        }
    }

    /// Puts a stopped node into the state that it has after a crash before its first checkpoint.
    pub(crate) fn lose_checkpoints(&mut self, index: usize) {
        assert!(!self.is_up(index));
        self.disks[index].state = Disk::empty().state;
    }

    /// Starts a second process with the id of a running node and an empty disk.
    pub(crate) async fn start_duplicate(&self, index: usize) -> Node {
        let rng = SmallRng::seed_from_u64(!self.seed);
        let disk = Disk::empty().open(Keyring::unencrypted());
        let disk = disk.with_sync_delay(random_sync_delay(rng.clone()));
        let env = sim_env(SimClock::exact(self.origin), rng);
        let network = self.fabric.start_duplicate(node_id(index));
        SimNode::start(self.config(index), disk, network, env).await.node
    }

    /// Waits until the node is not ready for a reason that contains `text`.
    pub(crate) async fn wait_for_reason(&self, index: usize, text: &str) {
        eventually(text, SETTLE_TIMEOUT, async || match self.node(index).not_ready_reason() {
            Some(reason) if reason.contains(text) => Ok(()),
            other => Err((self.seed, other)),
        })
        .await;
    }

    /// Returns `true` if any running node has raised the alarm `node-blocked`.
    pub(crate) fn has_blocked_alarm(&self) -> bool {
        self.running.iter().flatten().any(|it| it.node.alarms().is_active(AlarmKind::NodeBlocked))
    }

    /// Returns the id of the data directory with which the cluster has admitted the node.
    pub(crate) fn storage_id(&self, index: usize) -> Option<[u8; 16]> {
        self.topology().member(node_id(index))?.storage_id
    }
}
