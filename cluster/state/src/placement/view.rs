//! Input and output types of the placement planner.

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

/// Maximum number of Raft groups that move replicas at the same time. Each move copies the group's
/// rows over the connections for bulk data, and prevents the Raft log from being purged. With more
/// concurrent moves, the whole work would not finish sooner.
const MAX_MOVING_GROUPS: usize = 16;
/// Maximum number of replicas moving to one node concurrently. One can stream a snapshot while the
/// other catches up.
const MAX_INCOMING_REPLICAS: usize = 2;
/// Maximum number of concurrent moves for background balancing.
const MAX_BALANCING_MOVES: usize = 2;
/// Maximum number of preferred leader changes per plan. Each transfer leaves a shard leaderless for
/// a few milliseconds, which must not happen to all shards together.
const MAX_LEADER_CHANGES: usize = 8;

/// A node's eligibility to host replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStatus {
    /// The node keeps its replicas and accepts new ones.
    Available,
    /// The node keeps its replicas but accepts no new ones, for example because it is draining or
    /// briefly unreachable.
    Cordoned,
    /// The node would be lost, but keeps its replicas because its whole zone is down or has only
    /// just returned.
    Awaited,
    /// The node is being removed, so all its replicas must move away.
    Leaving,
    /// The node has been unreachable for so long that it is considered lost. Its replicas are
    /// recreated on other nodes, if any nodes are available.
    Lost,
}

impl PlacementStatus {
    /// Returns `true` if the node may keep its current replicas.
    pub(super) fn is_usable(self) -> bool {
        matches!(self, Self::Available | Self::Cordoned | Self::Awaited)
    }
}

/// The planner's view of a node.
#[derive(Clone, Debug)]
pub struct NodeView {
    /// The node's id.
    pub id: NodeId,
    /// The node's availability zone, which may be empty.
    pub zone: String,
    /// Whether the node may keep and receive replicas.
    pub status: PlacementStatus,
    /// Whether the node is currently sending heartbeats.
    pub is_live: bool,
}

/// The planner's view of a Raft group.
#[derive(Clone, Debug)]
pub struct GroupView {
    /// The group's id.
    pub group: GroupId,
    /// Desired number of replicas, if the cluster has enough nodes.
    pub desired_replicas: usize,
    /// How much one replica of this group counts when the planner balances replicas across nodes.
    /// It is 0 for the metadata group, which balancing ignores.
    pub weight: usize,
    /// The nodes that should host the group, with the preferred leader first.
    pub target: Vec<NodeId>,
    /// The nodes that were the Raft group's voters when its membership was last reported.
    pub voters: Vec<NodeId>,
    /// The nodes that should host the group but whose new replica is not a voter yet. This includes
    /// a node whose old, discarded replica is still listed as a voter.
    pub joining: Vec<NodeId>,
    /// Whether the group's voters are known to be exactly the desired replicas, so that no
    /// membership change is in progress.
    pub is_settled: bool,
}

/// The planner's input: all nodes and all Raft groups.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The nodes that have joined the cluster.
    pub nodes: Vec<NodeView>,
    /// The metadata group and the shards.
    pub groups: Vec<GroupView>,
    /// The zones in which leaders should run, the most preferred zone first.
    pub leader_zones: Vec<String>,
}

/// Limits on concurrent placement changes.
#[derive(Clone, Copy, Debug)]
pub struct PlannerLimits {
    /// Maximum number of groups that move concurrently.
    pub max_moving: usize,
    /// Limit for replica moves whose only purpose is to balance the cluster. The planner starts
    /// such a move only if the number of Raft groups that are moving replicas is below this limit.
    pub max_balancing: usize,
    /// Maximum number of replicas moving to one node concurrently.
    pub max_incoming: usize,
    /// Maximum number of preferred leader changes per plan.
    pub max_leader_changes: usize,
}

impl PlannerLimits {
    /// The default limits of the placement planner. They allow many concurrent replica moves for
    /// repairs, but only a few for balancing the cluster.
    pub const BACKGROUND: Self = Self {
        max_moving: MAX_MOVING_GROUPS,
        max_balancing: MAX_BALANCING_MOVES,
        max_incoming: MAX_INCOMING_REPLICAS,
        max_leader_changes: MAX_LEADER_CHANGES,
    };
    /// Limits on concurrent replica moves while a rebalance that an operator requested is running.
    /// They allow more balancing moves than the default limits.
    pub const REBALANCE: Self = Self { max_balancing: MAX_MOVING_GROUPS, ..Self::BACKGROUND };
    /// Planner limits that allow the replica moves needed to repair Raft groups, but no moves or
    /// leader changes that only balance the cluster.
    pub const REPAIRS_ONLY: Self =
        Self { max_balancing: 0, max_leader_changes: 0, ..Self::BACKGROUND };
    /// Allows any number of concurrent replica moves and leader changes. Used to compute the
    /// placement of a new cluster, and to count the remaining replica moves.
    pub const UNLIMITED: Self = Self {
        max_moving: usize::MAX,
        max_balancing: usize::MAX,
        max_incoming: usize::MAX,
        max_leader_changes: usize::MAX,
    };
}

/// The reason for a change of a group's placement target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum MoveReason {
    /// A replica is on a lost node.
    Replace,
    /// A replica is on a node that is being removed.
    Evacuate,
    /// The group has too few replicas.
    Grow,
    /// The group has too many replicas.
    Shrink,
    /// The group's replicas can be spread more evenly across zones, or a leader zone lacks a
    /// replica.
    #[strum(serialize = "zones")]
    SpreadZones,
    /// A node holds more replicas than others.
    #[strum(serialize = "balance")]
    BalanceReplicas,
    /// A node is the preferred leader of more groups than others, or the group does not follow the
    /// leader zones.
    #[strum(serialize = "leaders")]
    BalanceLeaders,
}

impl MoveReason {
    /// Returns `true` if the change moves replicas instead of only changing the preferred leader.
    pub fn moves_replicas(self) -> bool {
        self != Self::BalanceLeaders
    }

    /// Returns the value for the `reason` metric label.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A new placement target for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementStep {
    /// The group's id.
    pub group: GroupId,
    /// The nodes that should host the group, with the preferred leader first.
    pub target: Vec<NodeId>,
    /// The reason for the change.
    pub reason: MoveReason,
}
