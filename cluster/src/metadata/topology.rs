//! Who holds what: the shard map, and who leads at this moment.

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

/// What the cluster agreed on at its start. Replicated; the same on every node.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// The key under which device ids are hashed to mailboxes.
    #[serde(with = "serde_bytes")]
    pub routing_key: [u8; 32],
    /// The key under which API keys are hashed and messages are fingerprinted.
    #[serde(with = "serde_bytes")]
    pub secret_key: [u8; 32],
    /// How long a message waits where its sender says nothing, in milliseconds.
    pub default_ttl_ms: u64,
    /// The bounds of shards and mailboxes.
    pub shard_config: ShardConfig,
    /// How many replicas a shard has where there are nodes enough; 0 in clusters of old, whose
    /// nodes go by their configuration.
    #[serde(default)]
    pub replicas: u8,
    /// What front doors let clients do.
    #[serde(default)]
    pub client_limits: ClientLimits,
    /// What else operators shape.
    #[serde(default, skip_serializing_if = "RuntimeSettings::is_default")]
    pub runtime: RuntimeSettings,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        const DAY_MS: u64 = 24 * 60 * 60 * 1000;
        Self {
            routing_key: [0; 32],
            secret_key: [0; 32],
            // The contract's 30 days.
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

/// Nodes, shards and settings: the meta group's state as one value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Counts changes.
    pub version: u64,
    /// The nodes.
    pub members: Vec<Member>,
    /// The replicas of the meta group. Nodes without a vote in it learn from it.
    pub metadata: Placement,
    /// The replicas of each shard; index = shard.
    pub shards: Vec<Placement>,
    /// See [`ClusterSettings`].
    pub settings: ClusterSettings,
    /// The features that are switched on, a bit each. Written only once there is one: until then
    /// the release before reads it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub features: u64,
}

fn is_zero(features: &u64) -> bool {
    *features == 0
}

impl Topology {
    /// Whether some group's replicas are on their way.
    pub(crate) fn is_moving(&self) -> bool {
        !self.shards.iter().chain([&self.metadata]).all(Placement::is_settled)
    }

    /// Returns every Raft group with its placement, the metadata group first.
    pub(crate) fn placements(&self) -> impl Iterator<Item = (GroupId, &Placement)> {
        let shards = self.shards().map(crate::metadata::group_ids::group_of).zip(&self.shards);
        std::iter::once((METADATA_GROUP, &self.metadata)).chain(shards)
    }

    /// Whether the cluster has switched a feature on.
    pub(crate) fn has_feature(&self, feature: Feature) -> bool {
        self.features & feature.bit() != 0
    }

    /// Which shard holds `slot`: slots are spread in contiguous ranges of nearly equal size.
    pub fn shard_of(&self, slot: Slot) -> ShardId {
        let shards = self.shards.len() as u32;
        let shard = u32::from(slot.0) * shards / u32::from(SLOT_COUNT);
        ShardId(u16::try_from(shard).expect("slot < SLOTS, so shard < shards ≤ 256"))
    }

    /// The lowest slot that [`Self::shard_of`] gives to a shard.
    pub(crate) fn first_slot(&self, shard: ShardId) -> Slot {
        let slot = (usize::from(shard.0) * usize::from(SLOT_COUNT)).div_ceil(self.shards.len());
        Slot(u16::try_from(slot).expect("shard < shards, so slot < SLOTS"))
    }

    /// The replicas of `shard`; `None` for an unknown shard.
    pub fn placement(&self, shard: ShardId) -> Option<&Placement> {
        self.shards.get(usize::from(shard.0))
    }

    /// The replicas of a Raft group: meta's or a shard's.
    pub(crate) fn placement_of(&self, group: GroupId) -> Option<&Placement> {
        match group {
            METADATA_GROUP => Some(&self.metadata),
            shard => self.shards.get(usize::from(shard_of(shard)?.0)),
        }
    }

    /// The nodes that hold `shard`, the preferred leader first; empty for an unknown shard.
    pub fn replicas(&self, shard: ShardId) -> Vec<NodeId> {
        self.placement(shard).map(Placement::voter_nodes).unwrap_or_default()
    }

    /// Who should lead `shard`: the first replica in order whose node may lead.
    pub fn preferred_leader(&self, shard: ShardId) -> Option<NodeId> {
        self.first_eligible_leader(self.placement(shard)?)
    }

    /// Who should lead the meta group.
    pub fn preferred_metadata_leader(&self) -> Option<NodeId> {
        self.first_eligible_leader(&self.metadata)
    }

    fn first_eligible_leader(&self, placement: &Placement) -> Option<NodeId> {
        let mut nodes = placement.target.iter().map(|replica| replica.node);
        nodes.find(|node| self.member(*node).is_some_and(Member::can_lead))
    }

    /// The replica of `shard` that `node` is to run, if any.
    pub fn replica_of(&self, node: NodeId, shard: ShardId) -> Option<Replica> {
        self.placement(shard)?.replica_of(node)
    }

    /// The shards of which `node` is to run a replica.
    pub fn shards_of(&self, node: NodeId) -> impl Iterator<Item = ShardId> {
        self.shards().filter(move |shard| self.replica_of(node, *shard).is_some())
    }

    /// All shards.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..u16::try_from(self.shards.len()).unwrap_or(u16::MAX)).map(ShardId)
    }

    /// A member.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == node)
    }

    /// Hashes device ids to mailboxes.
    pub fn key_hasher(&self) -> RoutingHasher {
        RoutingHasher::new(self.settings.routing_key)
    }
}

/// Who leads each shard, as far as this node has heard: from its own replicas, from beats, from
/// answers. A hint for routing, never a licence.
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
    /// The leader of `shard` and its term.
    pub fn leader(&self, shard: ShardId) -> Option<(NodeId, u64)> {
        let leaders = self.leaders.read();
        leaders.get(&shard).and_then(|(term, node)| node.map(|node| (node, *term)))
    }

    /// Notes that `node` leads `shard` in `term`; older terms are ignored.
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

    /// Notes that `node` does not lead `shard` (any more).
    pub fn invalidate(&self, shard: ShardId, node: NodeId) {
        let mut leaders = self.leaders.write();
        let Some(entry) = leaders.get_mut(&shard) else { return };
        if entry.1 == Some(node) {
            entry.1 = None;
            drop(leaders);
            self.changes.send_modify(|count| *count += 1);
        }
    }

    /// Wakes whenever a leader is learned or forgotten.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

/// The replicas on this node.
#[derive(Debug, Default)]
pub struct LocalShards {
    shards: RwLock<BTreeMap<ShardId, ShardHandle>>,
}

impl LocalShards {
    /// The local replica of `shard`, if this node holds one.
    pub fn get(&self, shard: ShardId) -> Option<ShardHandle> {
        self.shards.read().get(&shard).cloned()
    }

    /// All local replicas.
    pub fn all(&self) -> Vec<ShardHandle> {
        self.shards.read().values().cloned().collect()
    }

    /// Adds a replica.
    pub fn insert(&self, shard: ShardHandle) {
        self.shards.write().insert(shard.id(), shard);
    }

    /// Removes a replica.
    pub(crate) fn remove(&self, shard: ShardId) {
        self.shards.write().remove(&shard);
    }

    /// Removes all, at shutdown.
    pub fn clear(&self) {
        self.shards.write().clear();
    }
}
