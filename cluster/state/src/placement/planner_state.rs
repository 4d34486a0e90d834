//! The planner's working state.
//!
//! Nodes, zones and groups are referenced by index. The load counts include the steps planned so
//! far.

use std::collections::BTreeMap;

use heliograph_transport::NodeId;

use super::view::{ClusterView, MoveReason, PlacementStatus, PlacementStep, PlannerLimits};

/// An index into `PlannerState::nodes`.
pub(super) type NodeIndex = usize;
/// An index into `PlannerState::groups`.
pub(super) type GroupIndex = usize;

pub(super) struct PlannerNode {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    pub(super) status: PlacementStatus,
    pub(super) is_live: bool,
    /// Number of replicas assigned to the node.
    pub(super) load: usize,
    /// Number of groups that prefer the node as leader.
    pub(super) leader_count: usize,
    /// Number of replicas that are moving to the node.
    pub(super) incoming: usize,
}

impl PlannerNode {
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
    /// Whether the current plan has changed the group's target.
    pub(super) is_changed: bool,
}

/// An indexed copy of the cluster view, updated with each planned step.
pub(super) struct PlannerState<'a> {
    view: &'a ClusterView,
    pub(super) limits: PlannerLimits,
    pub(super) nodes: Vec<PlannerNode>,
    pub(super) groups: Vec<PlannerGroup>,
    pub(super) zones: usize,
    /// Number of nodes that may host replicas, including cordoned ones.
    pub(super) usable: usize,
    /// Number of groups that are moving.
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
            nodes.push(PlannerNode {
                id: node.id,
                zone,
                status: node.status,
                is_live: node.is_live,
                load: 0,
                leader_count: 0,
                incoming: 0,
            });
        }
        // Treat a node that is missing from the view as lost, and put it in a separate zone.
        let unknown_zone = zones.len();
        let mut find = |nodes: &mut Vec<PlannerNode>, id: &NodeId| {
            *index.entry(*id).or_insert_with(|| {
                nodes.push(PlannerNode {
                    id: *id,
                    zone: unknown_zone,
                    status: PlacementStatus::Lost,
                    is_live: false,
                    load: 0,
                    leader_count: 0,
                    incoming: 0,
                });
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
        let zones = zones.len() + 1;
        let mut planner =
            Self { view, limits, nodes, groups, zones, usable, moving: 0, steps: Vec::new() };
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
            if let Some(first) = group.target.first() {
                self.nodes[*first].leader_count += group.weight;
            }
            self.moving += usize::from(!group.is_settled);
        }
    }

    /// Returns `true` if the limits allow one more group to move.
    pub(super) fn can_move(&self) -> bool {
        self.moving < self.limits.max_moving
    }

    /// Returns `true` if `node` can receive one more replica now.
    pub(super) fn can_receive(&self, node: NodeIndex) -> bool {
        self.nodes[node].is_ready() && self.nodes[node].incoming < self.limits.max_incoming
    }

    /// Returns the number of `replicas` in each zone.
    pub(super) fn zone_counts(&self, replicas: &[NodeIndex]) -> Vec<usize> {
        let mut counts = vec![0; self.zones];
        for node in replicas {
            counts[self.nodes[*node].zone] += 1;
        }
        counts
    }

    /// Returns the number of `replicas` that are on live nodes.
    pub(super) fn count_live(&self, replicas: &[NodeIndex]) -> usize {
        replicas.iter().filter(|node| self.nodes[**node].is_live).count()
    }

    /// Returns `true` if the group is settled, fully replicated on live and usable nodes, and
    /// unchanged by this plan. Only such groups move for balancing.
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

    /// Returns `target` without `removed` and with `added` appended. If the preferred leader is
    /// removed, the ready node with the fewest leaderships replaces it.
    pub(super) fn swap_replica(
        &self,
        target: &[NodeIndex],
        removed: Option<NodeIndex>,
        added: Option<NodeIndex>,
    ) -> Vec<NodeIndex> {
        let is_retained = |node: &NodeIndex| Some(*node) != removed;
        let mut changed: Vec<NodeIndex> = target.iter().copied().filter(is_retained).collect();
        if removed.is_some() && target.first().copied() == removed {
            let ready = (0..changed.len()).filter(|index| self.nodes[changed[*index]].is_ready());
            if let Some(index) = ready.min_by_key(|index| self.nodes[changed[*index]].leader_count)
            {
                changed[..=index].rotate_right(1);
            }
        }
        changed.extend(added);
        changed
    }

    /// Records a step that changes a group's target, and updates the load counts.
    pub(super) fn set_target(
        &mut self,
        group: GroupIndex,
        target: Vec<NodeIndex>,
        reason: MoveReason,
    ) {
        let entry = &mut self.groups[group];
        for node in &entry.target {
            self.nodes[*node].load -= entry.weight;
        }
        if let Some(first) = entry.target.first() {
            self.nodes[*first].leader_count -= entry.weight;
        }
        for node in &target {
            self.nodes[*node].load += entry.weight;
        }
        if let Some(first) = target.first() {
            self.nodes[*first].leader_count += entry.weight;
        }
        for node in target.iter().filter(|node| !entry.voters.contains(node)) {
            if !entry.joining.contains(node) {
                self.nodes[*node].incoming += 1;
            }
        }
        // An unsettled group is already counted as moving.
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
