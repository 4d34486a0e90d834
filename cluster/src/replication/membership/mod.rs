//! This node's view of the cluster: its members, their liveness, and the leaders of the shards.
//!
//! This module only stores the view. [`crate::control::coordination`] updates it and acts on it.

pub(crate) mod failure_detector;
pub(crate) mod leader_table;
pub(crate) mod peer_secrets;
pub(crate) mod peer_table;
pub(crate) mod round_trip;
pub(crate) mod stability;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use heliograph_cluster_api::{Connectivity, Secrets};
use heliograph_storage::LogPosition;
use heliograph_transport::{Network, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::{
    failure_detector::FailureDetector, leader_table::LeaderTable, peer_secrets::PeerSecrets,
    peer_table::PeerTable, round_trip::LongestRoundTrip, stability::Stability,
};
use crate::{
    config::InitialMember,
    metadata::{group_placement::Placement, member::MemberState, topology::Topology},
    model::ShardId,
    process::{Process, pending_restore::PendingRestore},
    replication::catch_up::CatchUpLimiter,
    rpc::join::{InitialCluster, WaitReason},
    runtime::watch,
};

/// Silence after which a node counts as unreachable. Electing a new leader takes less time than
/// this.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of further addresses to try for one peer. Each costs a handshake per connection attempt.
const MAX_ADDRESS_HINTS: usize = 3;

component! {
    /// The members of the cluster, the network that reaches them, and what their heartbeats
    /// reported.
    pub(crate) struct Membership {
        process: Arc<Process>,
        pub(crate) network: Arc<dyn Network>,
    } state {
        pub(crate) topology: watch::Sender<Option<Arc<Topology>>>,
        /// The topology at the end of the metadata log at startup, with the position of that end.
        /// The voters may have changed since the checkpoint, and only a leader can apply the log.
        pub(crate) logged_topology: Mutex<Option<(LogPosition, Arc<Topology>)>>,
        /// Paces the transfers of snapshots and missing blobs between this node and its peers.
        pub(crate) catch_up: Arc<CatchUpLimiter> =
            CatchUpLimiter::new(network, &topology.subscribe()),
        pub(crate) leaders: Arc<LeaderTable>,
        pub(crate) detector: Mutex<FailureDetector>,
        /// If both locks are needed, lock `detector` first.
        pub(crate) stability: Mutex<Stability>,
        pub(crate) round_trip: LongestRoundTrip,
        /// Whether this node has become the leader of a shard, and has yet to announce that.
        pub(crate) has_new_leadership: AtomicBool,
        /// Each peer's wall clock from its last heartbeat (Unix milliseconds), with the time of
        /// receipt.
        pub(crate) peer_clocks: Mutex<BTreeMap<NodeId, (u64, Instant)>>,
        /// The readiness and the client URL that each peer reported in its last heartbeat.
        pub(crate) peer_table: PeerTable,
        /// The metadata version that each peer reported in its last heartbeat.
        pub(crate) peer_metadata_versions: Mutex<BTreeMap<NodeId, u64>>,
        pub(crate) peer_secrets: PeerSecrets,
        /// The lagging voters that each node, including this one, reported in its last heartbeat.
        pub(crate) lag_reports: Mutex<BTreeMap<NodeId, BTreeSet<NodeId>>>,
        /// Peer addresses learned from redirects while joining. The local metadata may be too old
        /// to contain these peers.
        discovered_peers: Mutex<BTreeMap<NodeId, String>>,
        /// Further addresses of known peers, newest first, for the time in which the stored
        /// addresses are out of date.
        address_hints: Mutex<BTreeMap<NodeId, Vec<String>>>,
        /// The cluster that an operator has asked this node to create.
        initial_cluster: Mutex<Option<InitialCluster>>,
        /// The restore that filled this node's disk, if its cluster had not started when this
        /// process started.
        pending_restore: OnceLock<PendingRestore>,
        /// The address of a member that announced its cluster while this node had no topology.
        announced_by: Mutex<Option<String>>,
        /// The reason why this node cannot join the cluster.
        wait_reason: Mutex<Option<WaitReason>>,
        /// Whether this process has started to drain, for example to shut down.
        is_draining: AtomicBool,
    }
}

impl Membership {
    pub(crate) fn local_id(&self) -> NodeId {
        self.process.config.node
    }

    pub(crate) fn topology(&self) -> Option<Arc<Topology>> {
        self.topology.borrow().clone()
    }

    /// Returns the newer of the applied and the logged topology. It may be uncommitted, so use it
    /// only to find peers.
    pub(crate) fn newest_topology(&self) -> Option<Arc<Topology>> {
        let logged = self.logged_topology.lock().clone().map(|(_, topology)| topology);
        logged.into_iter().chain(self.topology()).max_by_key(|topology| topology.version)
    }

    /// Forgets the logged topology once its entries are applied, or replaced in a later term.
    pub(crate) fn on_metadata_applied(&self, applied: LogPosition) {
        if self.logged_topology.lock().take_if(|(end, _)| *end <= applied).is_some() {
            self.connect_peers();
        }
    }

    /// Returns the cluster's secrets, or `None` if this node has none or a peer has newer secrets.
    pub(crate) fn secrets(&self) -> Option<Secrets> {
        let secrets = self.topology.borrow().as_ref()?.settings.secrets.clone();
        (secrets.version() >= self.peer_secrets.newest()).then_some(secrets)
    }

    /// Returns the highest version of this node's secrets, or 0 if it has none.
    pub(crate) fn secrets_version(&self) -> u32 {
        self.topology().map_or(0, |topology| topology.settings.secrets.version())
    }

    /// Returns all peers and their addresses, from the configuration, the topology and join
    /// redirects. A node that the cluster has refused has no peers, and neither has a node whose
    /// restored data is not in use yet.
    pub(crate) fn peers(&self) -> Vec<(NodeId, String)> {
        if self.is_refused() || self.pending_restore().is_some() {
            return Vec::new();
        }
        let initial = self.initial_members().into_iter();
        let mut peers: BTreeMap<_, _> = initial.map(|it| (it.id, it.address)).collect();
        if let Some(topology) = self.newest_topology() {
            for member in &topology.members {
                peers.entry(member.id).or_insert_with(|| member.address.clone());
            }
        }
        for (node, address) in &*self.discovered_peers.lock() {
            peers.entry(*node).or_insert_with(|| address.clone());
        }
        peers.remove(&self.local_id());
        peers.into_iter().collect()
    }

    /// Gives the network all peers, each with every address at which it may listen.
    pub(crate) fn connect_peers(&self) {
        let mut addresses = self.peers();
        let peers = BTreeSet::from_iter(addresses.iter().map(|(node, _)| *node));
        let topology = self.newest_topology();
        let members = topology.iter().flat_map(|topology| &topology.members);
        let others = members.map(|it| (it.id, it.address.clone())).chain(self.address_hints());
        addresses.extend(others.filter(|(node, _)| peers.contains(node)));
        self.network.set_peers(addresses);
    }

    /// Returns the addresses that [`Self::add_address_hint`] has recorded.
    pub(crate) fn address_hints(&self) -> Vec<(NodeId, String)> {
        let hints = self.address_hints.lock();
        hints.iter().flat_map(|(node, all)| all.iter().map(|it| (*node, it.clone()))).collect()
    }

    /// Tries `address` as well whenever this node dials `node`. Returns `false`, and does nothing,
    /// if `node` is not a peer. A wrong hint is harmless, because certificates identify the peers.
    pub(crate) fn add_address_hint(&self, node: NodeId, address: &str) -> bool {
        let Some((_, known)) = self.peers().into_iter().find(|(peer, _)| *peer == node) else {
            return false;
        };
        let mut all_hints = self.address_hints.lock();
        if known != address
            && all_hints.get(&node).is_none_or(|it| it.iter().all(|it| it != address))
        {
            let hints = all_hints.entry(node).or_default();
            hints.insert(0, address.to_owned());
            hints.truncate(MAX_ADDRESS_HINTS);
            drop(all_hints);
            self.connect_peers();
        }
        true
    }

    /// Connects to a peer whose address came from another node. The address of a known peer is only
    /// a hint, which does not keep that peer connected after its removal from the cluster.
    pub(crate) fn add_discovered_peer(&self, node: NodeId, address: String) {
        if !self.add_address_hint(node, &address) {
            self.discovered_peers.lock().insert(node, address);
            self.connect_peers();
        }
    }

    /// Forgets the peers that this node learned of while it was out of touch with the cluster, and
    /// the further addresses of those that are connected. The current topology lists every member.
    pub(crate) fn clear_discovered_peers(&self) {
        let mut is_changed = !std::mem::take(&mut *self.discovered_peers.lock()).is_empty();
        let topology = self.topology();
        self.address_hints.lock().retain(|node, _| {
            let is_member = topology.as_ref().is_some_and(|it| it.member(*node).is_some());
            let is_needed = is_member && !self.network.is_connected(*node);
            is_changed |= !is_needed;
            is_needed
        });
        if is_changed {
            self.connect_peers();
        }
    }

    /// Returns the reason why this node cannot join the cluster, if there is one.
    pub(crate) fn wait_reason(&self) -> Option<WaitReason> {
        *self.wait_reason.lock()
    }

    /// Returns `true` if the cluster has refused this node. The node is then disconnected, and knows
    /// nothing about the cluster's health.
    pub(crate) fn is_refused(&self) -> bool {
        self.wait_reason().is_some_and(WaitReason::is_refusal)
    }

    /// Records why this node cannot join the cluster, and connects or disconnects its peers.
    pub(crate) fn set_wait_reason(&self, reason: Option<WaitReason>) {
        let mut current = self.wait_reason.lock();
        // A second cluster would overrule this reason, because it is its own metadata leader.
        if *current == reason || *current == Some(WaitReason::SecondCluster) {
            return;
        }
        *current = reason;
        drop(current);
        if let Some(reason) = reason {
            tracing::warn!(reason = reason.describe(), "waiting to join the cluster");
        }
        self.connect_peers();
    }

    /// Returns `true` if a message that this node accepted now would be less safe than promised.
    pub(crate) fn rejects_new_data(&self) -> bool {
        let is_copying = self.topology.borrow().as_ref().is_some_and(|it| it.is_copying_restore());
        is_copying || self.is_refused()
    }

    /// Records that this node's disk holds restored data that is not in use yet.
    pub(crate) fn set_pending_restore(&self, restore: PendingRestore) {
        self.pending_restore.get_or_init(|| restore);
    }

    /// Returns the restore that filled this node's disk, until the restored cluster has started.
    pub(crate) fn pending_restore(&self) -> Option<&PendingRestore> {
        self.pending_restore.get().filter(|_| self.topology().is_none())
    }

    /// Records that the member at `address` belongs to a cluster that lists this node. From then
    /// on, this process never creates a cluster.
    pub(crate) fn set_announced_by(&self, address: String) {
        self.announced_by.lock().replace(address);
    }

    /// Returns the address of a member that has announced its cluster to this node.
    pub(crate) fn announced_by(&self) -> Option<String> {
        self.announced_by.lock().clone()
    }

    /// Makes this node take part in creating `initial`, unless its configuration lists the members.
    pub(crate) fn set_initial_cluster(&self, initial: InitialCluster) {
        if self.process.config.members.is_empty() {
            *self.initial_cluster.lock() = Some(initial);
            self.set_wait_reason(None);
            self.connect_peers();
        }
    }

    /// Returns the cluster that an operator has asked this node to create, until a cluster exists.
    pub(crate) fn initial_cluster(&self) -> Option<InitialCluster> {
        self.topology().is_none().then(|| self.initial_cluster.lock().clone())?
    }

    /// Returns the nodes that create the cluster, according to the operator or the configuration.
    pub(crate) fn initial_members(&self) -> Vec<InitialMember> {
        let Some(initial) = self.initial_cluster() else {
            return self.process.config.members.clone();
        };
        let members = initial.members.into_iter();
        members.map(|it| InitialMember { id: it.id, address: it.address, zone: it.zone }).collect()
    }

    /// Returns `true` if this node is one of the initial members.
    pub(crate) fn is_initial_member(&self) -> bool {
        self.initial_members().iter().any(|member| member.id == self.local_id())
    }

    /// Returns the number of nodes in the cluster.
    pub(crate) fn node_count(&self) -> usize {
        match self.topology() {
            Some(topology) => topology.members.len(),
            None => self.initial_members().len().max(1),
        }
    }

    /// Marks this node as draining. Returns `false` if it was already marked.
    pub(crate) fn start_draining(&self) -> bool {
        !self.is_draining.swap(true, Ordering::Relaxed)
    }

    /// Returns `true` if this node has started to drain because its process is about to stop.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Returns `true` if this node is shutting down, or an operator has requested a drain.
    pub(crate) fn is_draining(&self) -> bool {
        self.is_shutting_down() || self.is_drain_requested(self.local_id())
    }

    /// Returns `true` if this node is being removed from the cluster, and is not shutting down.
    pub(crate) fn is_leaving(&self) -> bool {
        let state = self.topology().and_then(|it| Some(it.member(self.local_id())?.state));
        state == Some(MemberState::Leaving) && !self.is_shutting_down()
    }

    /// Returns `true` if the metadata requires `node` to give up its leaderships and clients.
    pub(crate) fn is_drain_requested(&self, node: NodeId) -> bool {
        let topology = self.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(node));
        member.is_some_and(|member| match member.state {
            MemberState::Invited | MemberState::Active => false,
            MemberState::Draining | MemberState::Leaving => true,
            // This drain applies only to the process with the given `boot_id`. If this node now has
            // a different boot id, it has restarted and the drain is over, even though the metadata
            // does not show that yet.
            MemberState::Restarting { boot_id } => {
                node != self.local_id() || boot_id == self.process.boot_id
            }
        })
    }

    /// Returns `true` if `node` has sent a heartbeat and is not suspected of having failed.
    pub(crate) fn is_live_peer(&self, node: NodeId) -> bool {
        self.detector.lock().is_live(node)
    }

    /// Returns `true` if `node` is this node or a live peer.
    pub(crate) fn is_live(&self, node: NodeId) -> bool {
        node == self.local_id() || self.is_live_peer(node)
    }

    /// Returns `true` if the peer `node` is neither shutting down nor drained.
    pub(crate) fn is_staying(&self, node: NodeId) -> bool {
        !self.peer_table.is_draining(node) && !self.is_drain_requested(node)
    }

    /// Returns `true` if `node` can take over a leadership: it is live, is not draining and has
    /// disk space.
    pub(crate) fn can_lead(&self, node: NodeId) -> bool {
        self.is_staying(node) && !self.peer_table.is_low_on_space(node) && self.is_live_peer(node)
    }

    /// Returns `true` if another node reaches more peers than this node does.
    pub(crate) fn has_cut_link(&self) -> bool {
        self.stability.lock().has_cut_link(self.local_id())
    }

    /// Updates the round-trip time to the most distant live peer.
    pub(crate) fn measure_round_trips(&self) {
        let peers = self.peers().into_iter().map(|(peer, _)| peer);
        let peers = peers.filter(|peer| !self.detector.lock().is_suspected(*peer));
        let round_trips = peers.filter_map(|peer| self.network.round_trip_time(peer));
        self.round_trip.set(round_trips.map(|it| it.minimum).max().unwrap_or_default());
    }

    /// Returns how much of the cluster this node reaches at this moment.
    pub(crate) fn connectivity(&self) -> Connectivity {
        let is_member = |topology: &Arc<Topology>| {
            !self.is_refused() && topology.member(self.local_id()).is_some_and(|it| it.admitted)
        };
        let Some(topology) = self.topology().filter(is_member) else { return Connectivity::CutOff };
        let shards = topology.shards().filter(|shard| !topology.is_being_created(*shard));
        if self.shards_without_leader() >= shards.count() {
            return Connectivity::CutOff;
        }
        let (detector, voters) = (self.detector.lock(), &topology.metadata.voters);
        let is_live = |node| node == self.local_id() || detector.is_live(node);
        match voters.iter().filter(|voter| is_live(voter.node)).count() > voters.len() / 2 {
            true => Connectivity::Connected,
            false => Connectivity::Minority,
        }
    }

    /// Returns the number of shards without a known, reachable leader. A node that is cut off from
    /// the majority cannot serve those shards.
    pub(crate) fn shards_without_leader(&self) -> usize {
        let Some(topology) = self.topology().filter(|_| !self.is_refused()) else { return 0 };
        let (detector, now) = (self.detector.lock(), Instant::now());
        let is_reachable = |node: &NodeId| {
            // A peer that has never sent a heartbeat has been silent since this process started.
            let silent_for =
                detector.silent_for(*node, now).unwrap_or(now - self.process.started_at);
            *node == self.local_id() || silent_for <= UNREACHABLE_TIMEOUT
        };
        let has_leader = |shard: &ShardId| {
            let Some((leader, _)) = self.leaders.leader(*shard) else { return false };
            let is_remote = leader != self.local_id();
            if is_remote && !is_reachable(&leader) {
                return false;
            }
            // A leader works only while it reaches a majority of the voters. The leader may be cut
            // off together with this node, or it may reach voters that this node does not.
            let is_available = |node: NodeId| {
                is_reachable(&node) || (is_remote && !detector.is_suspected_by(leader, node))
            };
            topology.placement(*shard).is_some_and(|Placement { voters, .. }| {
                voters.iter().filter(|replica| is_available(replica.node)).count()
                    > voters.len() / 2
            })
        };
        let established = topology.shards().filter(|shard| !topology.is_being_created(*shard));
        established.filter(|shard| !has_leader(shard)).count()
    }
}
