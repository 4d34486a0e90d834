//! The cluster topology (members, shard map and settings), and this node's view of shard leaders.

use std::{collections::BTreeMap, fmt};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::{
    ShardHandle,
    machine::ShardConfig,
    metadata::{
        client_limits::ClientLimits,
        features::Feature,
        group_ids::{METADATA_GROUP, shard_of},
        group_placement::{Placement, Replica},
        member::Member,
        runtime_settings::RuntimeSettings,
    },
    model::{RoutingHasher, SLOT_COUNT, ShardId, Slot},
    watch,
};

/// Cluster-wide settings, replicated to every node through the metadata group.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The key for hashing device ids to mailbox keys.
    #[serde(with = "serde_bytes")]
    pub routing_key: [u8; 32],
    /// The key for hashing API keys and fingerprinting messages.
    #[serde(with = "serde_bytes")]
    pub secret_key: [u8; 32],
    /// Retention time in milliseconds for messages whose sender specifies none.
    pub default_ttl_ms: u64,
    /// Limits for shards and mailboxes.
    pub shard_config: ShardConfig,
    /// Desired number of replicas per shard. It is 0 in clusters created by older releases, where
    /// each node uses its configured value.
    #[serde(default)]
    pub replicas: u8,
    /// Limits that frontends enforce on clients.
    #[serde(default)]
    pub client_limits: ClientLimits,
    /// Further settings that operators can change at run time.
    #[serde(default, skip_serializing_if = "RuntimeSettings::is_default")]
    pub runtime: RuntimeSettings,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        Self {
            routing_key: [0; 32],
            secret_key: [0; 32],
            // 30 days is the default that the relay API promises to clients.
            default_ttl_ms: 30 * DAY_MS,
            shard_config: ShardConfig::default(),
            replicas: 0,
            client_limits: ClientLimits::default(),
            runtime: RuntimeSettings::default(),
        }
    }
}

impl fmt::Debug for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("ttl_default_ms", &self.default_ttl_ms)
            .field("limits", &self.shard_config)
            .field("replicas", &self.replicas)
            .field("allowed", &self.client_limits)
            .field("shape", &self.runtime)
            .finish_non_exhaustive()
    }
}

/// The complete state of the metadata group: members, placement and settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Version number, incremented on every change.
    pub version: u64,
    /// All member and invited nodes.
    pub members: Vec<Member>,
    /// Placement of the metadata group. Members that are not voters are learners.
    pub metadata: Placement,
    /// Placement of each shard, indexed by shard id.
    pub shards: Vec<Placement>,
    /// Cluster-wide settings.
    pub settings: ClusterSettings,
    /// Bit set of the enabled features. It is omitted from the encoding while 0, so that the
    /// previous release can read the topology.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub features: u64,
}

fn is_zero(features: &u64) -> bool {
    *features == 0
}

impl Topology {
    /// Returns `true` if any group has not reached its placement target.
    pub(crate) fn is_moving(&self) -> bool {
        !self.shards.iter().chain([&self.metadata]).all(Placement::is_settled)
    }

    /// Returns every Raft group with its placement, the metadata group first.
    pub(crate) fn placements(&self) -> impl Iterator<Item = (GroupId, &Placement)> {
        let shards = self.shards().map(crate::metadata::group_ids::group_of).zip(&self.shards);
        std::iter::once((METADATA_GROUP, &self.metadata)).chain(shards)
    }

    /// Returns `true` if the feature is enabled in the cluster.
    pub(crate) fn has_feature(&self, feature: Feature) -> bool {
        self.features & feature.bit() != 0
    }

    /// Returns the shard that owns `slot`. Shards own contiguous slot ranges of nearly equal size.
    pub fn shard_of(&self, slot: Slot) -> ShardId {
        let shards = self.shards.len() as u32;
        let shard = u32::from(slot.0) * shards / u32::from(SLOT_COUNT);
        ShardId(u16::try_from(shard).expect("slot < SLOT_COUNT, so shard < shards ≤ 256"))
    }

    /// Returns the lowest slot that [`Self::shard_of`] maps to `shard`.
    pub(crate) fn first_slot(&self, shard: ShardId) -> Slot {
        let slot = (usize::from(shard.0) * usize::from(SLOT_COUNT)).div_ceil(self.shards.len());
        Slot(u16::try_from(slot).expect("shard < shards, so slot < SLOT_COUNT"))
    }

    /// Returns the placement of `shard`, or `None` if the shard does not exist.
    pub fn placement(&self, shard: ShardId) -> Option<&Placement> {
        self.shards.get(usize::from(shard.0))
    }

    /// Returns the placement of the metadata group or of a shard's Raft group.
    pub(crate) fn placement_of(&self, group: GroupId) -> Option<&Placement> {
        match group {
            METADATA_GROUP => Some(&self.metadata),
            shard => self.shards.get(usize::from(shard_of(shard)?.0)),
        }
    }

    /// Returns the voter nodes of `shard`, with the preferred leader first. The list is empty for
    /// an unknown shard.
    pub fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.placement(shard).map(Placement::voter_nodes).unwrap_or_default()
    }

    /// Returns the preferred leader of `shard`: the first node in its target that may lead.
    pub fn preferred_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.first_eligible_leader(self.placement(shard)?)
    }

    /// Returns the preferred leader of the metadata group.
    pub fn preferred_metadata_leader(&self) -> Option<NodeId> {
        self.first_eligible_leader(&self.metadata)
    }

    fn first_eligible_leader(&self, placement: &Placement) -> Option<NodeId> {
        let mut nodes = placement.target.iter().map(|replica| replica.node);
        nodes.find(|node| self.member(*node).is_some_and(Member::can_lead))
    }

    /// Returns the replica of `shard` that `node` should run, if any.
    pub fn replica_of(&self, node: NodeId, shard: ShardId) -> Option<Replica> {
        self.placement(shard)?.replica_of(node)
    }

    /// Returns the shards of which `node` should run a replica.
    pub fn shards_of(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        self.shards().filter(move |shard| self.replica_of(node, *shard).is_some())
    }

    /// Returns the ids of all shards.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..u16::try_from(self.shards.len()).unwrap_or(u16::MAX)).map(ShardId)
    }

    /// Returns the member with the given id, if there is one.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == node)
    }

    /// Returns the hasher that maps device ids to mailbox keys.
    pub fn key_hasher(&self) -> RoutingHasher {
        RoutingHasher::new(self.settings.routing_key)
    }
}

/// The last known leader of each shard, learned from local replicas, heartbeats and responses.
///
/// Entries are only routing hints. They do not prove that a node holds the leader lease.
#[derive(Debug)]
pub struct LeaderTable {
    leaders: RwLock<BTreeMap<ShardId, (u64, Option<NodeId>)>>,
    changes: watch::Sender<u64>,
}

impl Default for LeaderTable {
    fn default() -> Self {
        Self { leaders: RwLock::default(), changes: watch::Sender::new(0) }
    }
}

impl LeaderTable {
    /// Returns the last known leader of `shard` and its term.
    pub fn leader(&self, shard: ShardId) -> Option<(NodeId, u64)> {
        let leaders = self.leaders.read();
        leaders.get(&shard).and_then(|(term, node)| node.map(|node| (node, *term)))
    }

    /// Records that `node` leads `shard` in `term`. Older terms are ignored.
    pub fn update(&self, shard: ShardId, term: u64, node: NodeId) {
        let mut leaders = self.leaders.write();
        let entry = leaders.entry(shard).or_default();
        if entry.0 > term || *entry == (term, Some(node)) {
            return;
        }
        *entry = (term, Some(node));
        drop(leaders);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Clears the leader of `shard` if it is recorded as `node`.
    pub fn invalidate(&self, shard: ShardId, node: NodeId) {
        let mut leaders = self.leaders.write();
        let Some(entry) = leaders.get_mut(&shard) else { return };
        if entry.1 == Some(node) {
            entry.1 = None;
            drop(leaders);
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Returns a receiver that is notified whenever a leader is recorded or cleared.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

/// Handles to the shard replicas that run on this node.
#[derive(Debug, Default)]
pub struct LocalShards {
    shards: RwLock<BTreeMap<ShardId, ShardHandle>>,
}

impl LocalShards {
    /// Returns the local replica of `shard`, if this node hosts one.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.read().get(&shard).cloned()
    }

    /// Returns all local shard replicas.
    pub fn all(&self) -> Vec<ShardHandle> {
        self.shards.read().values().cloned().collect()
    }

    /// Registers a local shard replica.
    pub fn insert(&self, shard: ShardHandle) {
        self.shards.write().insert(shard.id(), shard);
    }

    /// Unregisters a local shard replica.
    pub(crate) fn remove(&self, shard: ShardId) {
        self.shards.write().remove(&shard);
    }

    /// Unregisters all replicas during shutdown.
    pub fn clear(&self) {
        self.shards.write().clear();
    }
}
