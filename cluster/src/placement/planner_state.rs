//! The planner's working state: the view with nodes, zones and groups as indices, loads counted,
//! and the steps planned so far already in it.

use std::collections::BTreeMap;

use heliograph_transport::NodeId;

use super::view::{ClusterView, MoveReason, PlacementStatus, PlacementStep, PlannerLimits};

/// A node's index on the board.
pub(super) type NodeIndex = usize;
/// A group's index on the board.
pub(super) type GroupIndex = usize;

pub(super) struct PlannerNode {
    pub(super) id: NodeId,
    pub(super) zone: usize,
    pub(super) status: PlacementStatus,
    pub(super) is_live: bool,
    /// Replicas it should hold.
    pub(super) load: usize,
    /// Groups it should lead.
    pub(super) leader_count: usize,
    /// Replicas on their way to it.
    pub(super) incoming: usize,
}

impl PlannerNode {
    /// Whether it keeps what it has.
    pub(super) fn is_usable(&self) -> bool {
        self.status.is_usable()
    }

    /// Whether it takes part in evening out.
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
    /// Whether this plan has changed its target.
    pub(super) is_changed: bool,
}

/// See the module.
pub(super) struct PlannerState<'a> {
    view: &'a ClusterView,
    pub(super) limits: PlannerLimits,
    pub(super) nodes: Vec<PlannerNode>,
    pub(super) groups: Vec<PlannerGroup>,
    pub(super) zones: usize,
    /// Nodes that may hold replicas, those included that take none now.
    pub(super) usable: usize,
    /// Groups that move.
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
        // A replica on a node nobody knows is lost; it gets a zone of its own.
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

    /// Whether one more group may move.
    pub(super) fn can_move(&self) -> bool {
        self.moving < self.limits.max_moving
    }

    /// Whether one more replica may be on its way to `node`.
    pub(super) fn can_receive(&self, node: NodeIndex) -> bool {
        self.nodes[node].is_ready() && self.nodes[node].incoming < self.limits.max_incoming
    }

    /// How many of `replicas` each zone has.
    pub(super) fn zone_counts(&self, replicas: &[NodeIndex]) -> Vec<usize> {
        let mut counts = vec![0; self.zones];
        for node in replicas {
            counts[self.nodes[*node].zone] += 1;
        }
        counts
    }

    /// How many of `replicas` are live.
    pub(super) fn count_live(&self, replicas: &[NodeIndex]) -> usize {
        replicas.iter().filter(|node| self.nodes[**node].is_live).count()
    }

    /// Whether the group is whole and at rest: all its replicas live and on nodes that keep them,
    /// nothing of it under way or planned. Only such groups move merely for the sake of balance.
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

    /// `target` without `leaving` and with `coming` as its last. When the preferred leader leaves,
    /// the ready one with the fewest others takes its place.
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

    /// Gives a group a new target.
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
        // A group that waited for something gone moves already.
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
