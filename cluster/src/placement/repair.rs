//! What a group needs whatever the balance: replicas in place of those that are gone or must go,
//! the right number, the best spread over zones.

use super::{
    planner_state::{GroupIndex, NodeIndex, PlannerGroup, PlannerState},
    view::{MoveReason, PlacementStatus},
};

/// A group's next target.
pub(super) type Change = (Vec<NodeIndex>, MoveReason);

impl PlannerState<'_> {
    /// The next change that gives a group the right replicas on usable nodes, if it needs one.
    pub(super) fn plan_repair(&self, index: GroupIndex) -> Option<Change> {
        let group = &self.groups[index];
        // What is on its way to a node that is gone, or is to go, may never arrive.
        let is_blocked = || group.joining.iter().any(|node| !self.nodes[*node].is_usable());
        if group.is_changed || group.target.is_empty() || !(group.is_settled || is_blocked()) {
            return None;
        }
        let change = self.needed_change(group)?;
        self.is_safe(group, &change.0).then_some(change)
    }

    fn needed_change(&self, group: &PlannerGroup) -> Option<Change> {
        let find_with = |status| {
            let mut matching =
                group.target.iter().filter(move |node| self.nodes[**node].status == status);
            matching.next().copied()
        };
        if let Some(lost) = find_with(PlacementStatus::Lost) {
            return self.plan_replacement(group, lost, MoveReason::Replace);
        }
        if let Some(leaving) = find_with(PlacementStatus::Leaving) {
            return self.plan_replacement(group, leaving, MoveReason::Evacuate);
        }
        let count = group.target.len();
        if count < group.desired_replicas.min(self.usable) {
            let node = self.choose_node(group, &group.target)?;
            return Some((self.swap_replica(&group.target, None, Some(node)), MoveReason::Grow));
        }
        if count > group.desired_replicas {
            let surplus = self.choose_surplus(group)?;
            return Some((
                self.swap_replica(&group.target, Some(surplus), None),
                MoveReason::Shrink,
            ));
        }
        None
    }

    /// Something else in place of the replica at `old`.
    fn plan_replacement(
        &self,
        group: &PlannerGroup,
        old: NodeIndex,
        reason: MoveReason,
    ) -> Option<Change> {
        let remaining = self.swap_replica(&group.target, Some(old), None);
        let is_usable = |node: &&NodeIndex| self.nodes[**node].is_usable();
        if remaining.iter().filter(is_usable).count() >= group.desired_replicas {
            // There are enough without it.
            return Some((remaining, reason));
        }
        let mut outgoing = group.voters.iter().filter(|node| !group.target.contains(node));
        if let Some(previous) = outgoing.find(|node| is_usable(node) && self.nodes[**node].is_live)
        {
            // The move is called off: that one has the data.
            return Some((self.swap_replica(&group.target, Some(old), Some(*previous)), reason));
        }
        // Without another node it keeps its seat: no group gets fewer replicas than it should have.
        let new = self.choose_node(group, &remaining)?;
        // One of two or one is no minority: the new one first, then the old one goes.
        let old = (group.voters.len() > 2 || group.joining.contains(&old)).then_some(old);
        Some((self.swap_replica(&group.target, old, Some(new)), reason))
    }

    /// The best node for one more replica beside `rest`: of the zone with the fewest of them, and
    /// there the one with the least load. None where there is none, or those take no more at the moment.
    fn choose_node(&self, group: &PlannerGroup, remaining: &[NodeIndex]) -> Option<NodeIndex> {
        let counts = self.zone_counts(remaining);
        let is_candidate = |node: &NodeIndex| {
            self.nodes[*node].is_ready()
                && !group.target.contains(node)
                && !group.voters.contains(node)
        };
        let candidates = || (0..self.nodes.len()).filter(is_candidate);
        let in_zone = |node: &NodeIndex| counts[self.nodes[*node].zone];
        let best_zone = candidates().map(|node| in_zone(&node)).min()?;
        let free =
            candidates().filter(|node| in_zone(node) == best_zone && self.can_receive(*node));
        free.min_by_key(|node| {
            let node = &self.nodes[*node];
            (node.load, node.incoming, node.id)
        })
    }

    /// Which replica a group with too many can best do without.
    fn choose_surplus(&self, group: &PlannerGroup) -> Option<NodeIndex> {
        let counts = self.zone_counts(&group.target);
        group.target.iter().copied().max_by_key(|index| {
            let node = &self.nodes[*index];
            (!node.is_live, counts[node.zone], node.load, node.id)
        })
    }

    /// The next exchange that spreads a group better over the zones, if there is one.
    pub(super) fn plan_zone_change(&self, index: GroupIndex) -> Option<Change> {
        let group = &self.groups[index];
        if group.target.len() < 2 || !self.is_stable(group) {
            return None;
        }
        let counts = self.zone_counts(&group.target);
        let movable = group.target.iter().copied().filter(|node| self.nodes[*node].is_ready());
        let old = movable.max_by_key(|index| {
            let node = &self.nodes[*index];
            (counts[node.zone], node.load, node.id)
        })?;
        if counts[self.nodes[old].zone] < 2 {
            // No zone has fewer than none: nothing to look through all nodes for.
            return None;
        }
        let remaining = self.swap_replica(&group.target, Some(old), None);
        let new = self.choose_node(group, &remaining)?;
        if counts[self.nodes[new].zone] + 1 >= counts[self.nodes[old].zone] {
            return None;
        }
        let change =
            (self.swap_replica(&group.target, Some(old), Some(new)), MoveReason::SpreadZones);
        self.is_safe(group, &change.0).then_some(change)
    }

    /// Whether the group can make this change, and is no worse off with it: its live voters are a
    /// majority before and after, and new voters come in place of a minority at most.
    pub(super) fn is_safe(&self, group: &PlannerGroup, target: &[NodeIndex]) -> bool {
        let dropped = group.voters.iter().filter(|node| !target.contains(node)).count();
        let adds_voter = target.iter().any(|node| !group.voters.contains(node));
        let keeps_live_copy = target.iter().any(|node| {
            group.voters.contains(node)
                && !group.joining.contains(node)
                && self.nodes[*node].is_live
        });
        let voting = group.voters.iter().copied().filter(|node| !group.joining.contains(node));
        let voting: Vec<NodeIndex> = voting.collect();
        keeps_live_copy
            && self.count_live(&voting) * 2 > group.voters.len()
            && self.count_live(target) * 2 > target.len()
            && (!adds_voter || dropped * 2 < group.voters.len())
    }

    /// How urgent a repair is: the fewer voters the group can still lose, the more.
    pub(super) fn fault_tolerance(&self, index: GroupIndex) -> usize {
        let voters = &self.groups[index].voters;
        self.count_live(voters).saturating_sub(voters.len() / 2 + 1)
    }
}
