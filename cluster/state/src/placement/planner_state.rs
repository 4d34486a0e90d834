//! The working state of the planner that assigns replicas to nodes.
//!
//! The planner refers to nodes, availability zones and Raft groups by their index in a list. It
//! counts the replicas and leaders on each node, and these counts include the changes that it has
//! planned so far.

use std::collections::BTreeMap;

use heliograph_transport::NodeId;

use super::view::{ClusterView, MoveReason, PlacementStatus, PlacementStep, PlannerLimits};
use crate::metadata::leader_zones::{leader_rank, required_zones};

/// An index into `PlannerState::nodes`.
pub(super) type NodeIndex = usize;
/// An index into `PlannerState::groups`.
pub(super) type GroupIndex = usize;

pub(super) struct PlannerNode {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    /// The position of the node's zone among the leader zones. All unlisted zones share the last
    /// rank, so without leader zones all nodes have the same rank.
    pub(super) rank: usize,
    pub(super) status: PlacementStatus,
    pub(super) is_live: bool,
    /// Number of replicas assigned to the node.
    pub(super) load: usize,
    /// Number of Raft groups that prefer this node as leader among the nodes of its rank.
    pub(super) leader_count: usize,
    /// Number of replicas that are being copied to this node and are not voters yet.
    pub(super) incoming: usize,
}

impl PlannerNode {
    /// Creates a lost node without replicas.
    fn lost(id: NodeId, zone: usize, rank: usize) -> Self {
        let status = PlacementStatus::Lost;
        Self { id, zone, rank, status, is_live: false, load: 0, leader_count: 0, incoming: 0 }
    }

    /// Returns `true` if the node may keep its current replicas.
    pub(super) fn is_usable(&self) -> bool {
        self.status.is_usable()
    }

    /// Returns `true` if the node is live and available for new replicas and leaderships.
    pub(super) fn is_ready(&self) -> bool {
        self.status == PlacementStatus::Available && self.is_live
    }
}

pub(super) struct PlannerGroup {
    pub(super) desired_replicas: usize,
    pub(super) weight: usize,
    pub(super) target: Vec<NodeIndex>,
    pub(super) voters: Vec<NodeIndex>,
    pub(super) joining: Vec<NodeIndex>,
    pub(super) is_settled: bool,
    /// Whether the plan that is being built has already changed which nodes should host or lead
    /// this group.
    pub(super) is_changed: bool,
}

/// The placement planner's working copy of the cluster's nodes and Raft groups. It is updated after
/// each planned change.
pub(super) struct PlannerState<'a> {
    view: &'a ClusterView,
    pub(super) limits: PlannerLimits,
    pub(super) nodes: Vec<PlannerNode>,
    pub(super) groups: Vec<PlannerGroup>,
    pub(super) zones: usize,
    /// The leader zones that have a usable node, the most preferred zone first.
    leader_zones: Vec<usize>,
    /// Number of nodes that may keep their replicas. This includes nodes that currently accept no
    /// new replicas, for example because they are draining.
    pub(super) usable: usize,
    /// Number of Raft groups whose replicas are being moved between nodes.
    pub(super) moving: usize,
    pub(super) steps: Vec<PlacementStep>,
}

impl<'a> PlannerState<'a> {
    pub(super) fn new(view: &'a ClusterView, limits: PlannerLimits) -> Self {
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        let mut nodes = Vec::with_capacity(view.nodes.len());
        let mut index: BTreeMap<NodeId, NodeIndex> = BTreeMap::new();
        for node in &view.nodes {
            let zone_count = zones.len();
            let zone = *zones.entry(node.zone.as_str()).or_insert(zone_count);
            index.insert(node.id, nodes.len());
            let rank = leader_rank(&view.leader_zones, &node.zone);
            let (status, is_live) = (node.status, node.is_live);
            nodes.push(PlannerNode { status, is_live, ..PlannerNode::lost(node.id, zone, rank) });
        }
        // A Raft group may list a node that is missing from the planner's list of nodes. Treat such
        // a node as lost, and assign it to an extra availability zone that contains no known node.
        let unknown_zone = zones.len();
        let mut find = |nodes: &mut Vec<PlannerNode>, id: &NodeId| {
            *index.entry(*id).or_insert_with(|| {
                nodes.push(PlannerNode::lost(*id, unknown_zone, view.leader_zones.len()));
                nodes.len() - 1
            })
        };
        let mut groups = Vec::with_capacity(view.groups.len());
        for group in &view.groups {
            let mut indices = |ids: &[NodeId]| -> Vec<NodeIndex> {
                ids.iter().map(|id| find(&mut nodes, id)).collect()
            };
            groups.push(PlannerGroup {
                desired_replicas: group.desired_replicas,
                weight: group.weight,
                target: indices(&group.target),
                voters: indices(&group.voters),
                joining: indices(&group.joining),
                is_settled: group.is_settled,
                is_changed: false,
            });
        }
        let usable = nodes.iter().filter(|node| node.is_usable()).count();
        let is_usable = |zone: &usize| nodes.iter().any(|it| it.zone == *zone && it.is_usable());
        let listed = view.leader_zones.iter().filter_map(|zone| zones.get(zone.as_str()).copied());
        let leader_zones = listed.filter(is_usable).collect();
        let (zones, steps) = (zones.len() + 1, Vec::new());
        let mut planner =
            Self { view, limits, nodes, groups, zones, leader_zones, usable, moving: 0, steps };
        planner.compute_loads();
        planner
    }

    fn compute_loads(&mut self) {
        for group in &self.groups {
            for node in &group.target {
                self.nodes[*node].load += group.weight;
            }
            for node in &group.joining {
                self.nodes[*node].incoming += 1;
            }
            for leader in leaders_by_rank(&self.nodes, &group.target) {
                self.nodes[leader].leader_count += group.weight;
            }
            self.moving += usize::from(!group.is_settled);
        }
    }

    /// Returns `true` if one more Raft group may start to move a replica without exceeding the
    /// limit on concurrent moves.
    pub(super) fn can_move(&self) -> bool {
        self.moving < self.limits.max_moving
    }

    /// Returns `true` if a replica may start to move to `node` now. The node must be live,
    /// available, and below its limit on incoming replicas.
    pub(super) fn can_receive(&self, node: NodeIndex) -> bool {
        self.nodes[node].is_ready() && self.nodes[node].incoming < self.limits.max_incoming
    }

    /// Counts how many of the given replicas are in each availability zone. The result is indexed
    /// by zone.
    pub(super) fn zone_counts(&self, replicas: &[NodeIndex]) -> Vec<usize> {
        let mut counts = vec![0; self.zones];
        for node in replicas {
            counts[self.nodes[*node].zone] += 1;
        }
        counts
    }

    /// Returns the leader zones in which `group` needs a replica, the most preferred zone first.
    pub(super) fn required_zones(&self, group: &PlannerGroup) -> &[usize] {
        required_zones(&self.leader_zones, group.desired_replicas)
    }

    /// Returns `true` if `node` has the only replica of `group` in a zone that needs one.
    pub(super) fn is_required(&self, group: &PlannerGroup, node: NodeIndex) -> bool {
        let zone = self.nodes[node].zone;
        self.required_zones(group).contains(&zone)
            && group.target.iter().all(|other| *other == node || self.nodes[*other].zone != zone)
    }

    /// Returns the number of `replicas` that are on live nodes.
    pub(super) fn count_live(&self, replicas: &[NodeIndex]) -> usize {
        replicas.iter().filter(|node| self.nodes[**node].is_live).count()
    }

    /// Returns `true` if a Raft group may be moved to balance the cluster. All of these conditions
    /// must hold:
    ///
    /// - No membership change is in progress, and the current plan has not changed the group.
    /// - The group has the right number of replicas.
    /// - All of its replicas are on live nodes that may keep them.
    pub(super) fn is_stable(&self, group: &PlannerGroup) -> bool {
        let is_healthy = |node: &NodeIndex| {
            let node = &self.nodes[*node];
            node.is_live && node.is_usable()
        };
        group.is_settled
            && !group.is_changed
            && group.target.len() == group.desired_replicas.min(self.usable)
            && group.target.iter().all(is_healthy)
    }

    /// Returns a copy of the node list `target`, without the node `removed` and with the node
    /// `added` at the end.
    ///
    /// The first node of each rank is the preferred leader within that rank. If such a node is
    /// removed, the live and available node of that rank that leads the fewest groups succeeds it.
    pub(super) fn swap_replica(
        &self,
        target: &[NodeIndex],
        removed: Option<NodeIndex>,
        added: Option<NodeIndex>,
    ) -> Vec<NodeIndex> {
        let is_retained = |node: &NodeIndex| Some(*node) != removed;
        let mut changed: Vec<NodeIndex> = target.iter().copied().filter(is_retained).collect();
        if let Some(removed) = removed
            && leaders_by_rank(&self.nodes, target).contains(&removed)
        {
            let node = |index: &usize| &self.nodes[changed[*index]];
            let ready = (0..changed.len()).filter(|index| {
                node(index).is_ready() && node(index).rank == self.nodes[removed].rank
            });
            if let Some(index) = ready.min_by_key(|index| node(index).leader_count) {
                changed[..=index].rotate_right(1);
            }
        }
        changed.extend(added);
        changed
    }

    /// Adds a step to the plan that assigns a Raft group to the nodes in `target`, in the order of
    /// the leader zones. Also updates the numbers of replicas and leaders per node.
    pub(super) fn set_target(
        &mut self,
        group: GroupIndex,
        mut target: Vec<NodeIndex>,
        reason: MoveReason,
    ) {
        target.sort_by_key(|node| self.nodes[*node].rank);
        let entry = &mut self.groups[group];
        for node in &entry.target {
            self.nodes[*node].load -= entry.weight;
        }
        for leader in leaders_by_rank(&self.nodes, &entry.target) {
            self.nodes[leader].leader_count -= entry.weight;
        }
        for node in &target {
            self.nodes[*node].load += entry.weight;
        }
        for leader in leaders_by_rank(&self.nodes, &target) {
            self.nodes[leader].leader_count += entry.weight;
        }
        for node in target.iter().filter(|node| !entry.voters.contains(node)) {
            if !entry.joining.contains(node) {
                self.nodes[*node].incoming += 1;
            }
        }
        // Increment the number of groups that are moving replicas. Skip a group with an unfinished
        // membership change, because that group has already been counted.
        self.moving += usize::from(reason.moves_replicas() && entry.is_settled);
        self.steps.push(PlacementStep {
            group: self.view.groups[group].group,
            target: target.iter().map(|node| self.nodes[*node].id).collect(),
            reason,
        });
        entry.target = target;
        entry.is_changed = true;
    }
}

/// Returns the first node of each rank in `target`. Such a node leads the group while all nodes of
/// better ranks are down.
pub(super) fn leaders_by_rank(nodes: &[PlannerNode], target: &[NodeIndex]) -> Vec<NodeIndex> {
    let mut leaders: Vec<NodeIndex> = Vec::new();
    for &node in target {
        if leaders.iter().all(|leader| nodes[*leader].rank != nodes[node].rank) {
            leaders.push(node);
        }
    }
    leaders
}
