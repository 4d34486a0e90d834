//! Plans repairs: replacing replicas on lost or leaving nodes, correcting the replica count, and
//! spreading replicas across zones.

use super::{
    planner_state::{GroupIndex, NodeIndex, PlannerGroup, PlannerState},
    view::{MoveReason, PlacementStatus},
};

/// The nodes that should host a Raft group next, and the reason for changing them.
pub(super) type Change = (Vec<NodeIndex>, MoveReason);

impl PlannerState<'_> {
    /// Returns the next change needed to give a group the right number of replicas on usable nodes.
    pub(super) fn plan_repair(&self, index: GroupIndex) -> Option<Change> {
        let group = &self.groups[index];
        if group.is_changed || group.target.is_empty() {
            return None;
        }
        // Normally, wait until the group's current replica move has finished. Do not wait if the
        // replica is moving to a lost or leaving node, because that move may never finish.
        let is_blocked = || group.joining.iter().any(|node| !self.nodes[*node].is_usable());
        let change = match group.is_settled || is_blocked() {
            true => self.needed_change(group)?,
            false => self.avoid_awaited_node(group).or_else(|| self.yield_to_repair(group))?,
        };
        self.is_safe(group, &change.0).then_some(change)
    }

    /// Ends a move to a node whose zone stays down. For the whole outage, the move would block the
    /// group's repairs and count toward the limits on concurrent moves.
    fn avoid_awaited_node(&self, group: &PlannerGroup) -> Option<Change> {
        let mut joining = group.joining.iter().copied();
        let node = joining.find(|node| self.nodes[*node].status == PlacementStatus::Awaited)?;
        if group.voters.contains(&node) {
            // The node has discarded its replica, so it has no data that is worth the wait.
            return self.plan_replacement(group, node, MoveReason::Replace);
        }
        let previous = group.voters.iter().copied().find(|voter| !group.target.contains(voter));
        Some((self.swap_replica(&group.target, Some(node), previous), MoveReason::Replace))
    }

    /// Cancels a move away from a healthy node if another replica needs a repair. The move may
    /// never finish, for example because its destination has too little disk space.
    ///
    /// This cannot repeat: a repair never moves a healthy replica, and no other move starts while
    /// the group needs a repair.
    fn yield_to_repair(&self, group: &PlannerGroup) -> Option<Change> {
        let new = group.target.iter().copied().find(|node| !group.voters.contains(node))?;
        let old = group.voters.iter().copied().find(|node| !group.target.contains(node))?;
        let needs_repair = group.target.iter().any(|node| !self.nodes[*node].is_usable());
        (needs_repair && self.nodes[old].is_usable() && self.nodes[old].is_live)
            .then(|| (self.swap_replica(&group.target, Some(new), Some(old)), MoveReason::Replace))
    }

    fn needed_change(&self, group: &PlannerGroup) -> Option<Change> {
        let find_with = |status| {
            let matching =
                group.target.iter().filter(move |node| self.nodes[**node].status == status);
            // Start with a node that is down. Removing a live replica first could leave too few
            // live ones, and the group would then never finish moving.
            matching.min_by_key(|node| self.nodes[**node].is_live).copied()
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

    /// Plans how to replace a Raft group's replica on the node `old`, which is lost or leaving the
    /// cluster.
    fn plan_replacement(
        &self,
        group: &PlannerGroup,
        old: NodeIndex,
        reason: MoveReason,
    ) -> Option<Change> {
        let remaining = self.swap_replica(&group.target, Some(old), None);
        let is_usable = |node: &&NodeIndex| self.nodes[**node].is_usable();
        if remaining.iter().filter(is_usable).count() >= group.desired_replicas {
            // Remove the replica on node `old` without a replacement, because the group has enough
            // other replicas.
            return Some((remaining, reason));
        }
        let mut outgoing = group.voters.iter().filter(|node| !group.target.contains(node));
        if let Some(previous) = outgoing.find(|node| is_usable(node) && self.nodes[**node].is_live)
        {
            // The group is in the middle of moving a replica away from the node `previous`. That
            // node is still healthy and still has the data, so cancel the move and use the node as
            // the replacement.
            return Some((self.swap_replica(&group.target, Some(old), Some(*previous)), reason));
        }
        // If no node can take a new replica, plan no change. Keeping the replica on node `old` is
        // better than making the group smaller.
        let new = self.choose_node(group, &remaining)?;
        // One step may replace only a minority of the voters, which is impossible with one or two
        // voters. In that case, add the new replica now and remove the old replica later.
        let old = (group.voters.len() > 2 || group.joining.contains(&old)).then_some(old);
        Some((self.swap_replica(&group.target, old, Some(new)), reason))
    }

    /// Chooses the node for a group's new replica. `remaining` lists the replicas that the group
    /// keeps.
    ///
    /// Prefers the availability zone with the fewest of those replicas, then a leader zone that
    /// lacks its replica, and then the node with the fewest replicas in total. Returns `None` if no
    /// node in such a zone can receive a replica now.
    pub(super) fn choose_node(
        &self,
        group: &PlannerGroup,
        remaining: &[NodeIndex],
    ) -> Option<NodeIndex> {
        let counts = self.zone_counts(remaining);
        let is_candidate = |node: &NodeIndex| {
            self.nodes[*node].is_ready()
                && !group.target.contains(node)
                && !group.voters.contains(node)
        };
        let candidates = || (0..self.nodes.len()).filter(is_candidate);
        let zone_cost = |node: &NodeIndex| {
            let node = &self.nodes[*node];
            let is_missing =
                counts[node.zone] == 0 && self.required_zones(group).contains(&node.zone);
            (counts[node.zone], if is_missing { node.rank } else { usize::MAX })
        };
        let best_zone = candidates().map(|node| zone_cost(&node)).min()?;
        let free =
            candidates().filter(|node| zone_cost(node) == best_zone && self.can_receive(*node));
        free.min_by_key(|node| {
            let node = &self.nodes[*node];
            (node.load, node.incoming, node.id)
        })
    }

    /// Chooses the replica to remove from a Raft group that has too many replicas. Prefers a
    /// replica on a node that is down, then one in the zone that has the most of the group's
    /// replicas, and then one that no leader zone needs.
    ///
    /// The last replica in a zone that is down stays if the group is safe with it, because the
    /// group would otherwise lose its spread.
    pub(super) fn choose_surplus(&self, group: &PlannerGroup) -> Option<NodeIndex> {
        let counts = self.zone_counts(&group.target);
        let is_crowded = counts.iter().any(|count| *count > 1);
        group.target.iter().copied().max_by_key(|index| {
            let node = &self.nodes[*index];
            let is_safe =
                self.is_safe(group, &self.swap_replica(&group.target, Some(*index), None));
            let is_zone_down = || !self.nodes.iter().any(|it| it.zone == node.zone && it.is_live);
            let keeps_spread = is_crowded && counts[node.zone] == 1 && is_zone_down();
            let is_expendable = !node.is_live && !keeps_spread;
            let is_optional = !self.is_required(group, *index);
            (is_safe, is_expendable, counts[node.zone], is_optional, node.load, node.id)
        })
    }

    /// Returns a replica swap that spreads a group more evenly across zones, if there is one.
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
            // Each of the group's replicas is already in a different availability zone. No move can
            // improve that, so do not search for another node.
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

    /// Returns `true` if it is safe to move a Raft group to the nodes in `target`. A majority of
    /// its replicas must be on live nodes both before and after the change. The change may also
    /// replace only a minority of the voters.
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

    /// Returns how many more voters of a Raft group can fail before the group loses its quorum.
    /// Groups with lower values are repaired first.
    pub(super) fn fault_tolerance(&self, index: GroupIndex) -> usize {
        let voters = &self.groups[index].voters;
        self.count_live(voters).saturating_sub(voters.len() / 2 + 1)
    }
}
