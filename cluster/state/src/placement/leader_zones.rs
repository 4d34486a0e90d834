//! Plans the replica moves that give each Raft group a replica in the preferred leader zones.

use super::{
    planner_state::{GroupIndex, PlannerState},
    repair::Change,
    view::MoveReason,
};

impl PlannerState<'_> {
    /// Returns a move of one replica into a leader zone that needs a replica and has none.
    ///
    /// The move never makes the spread across zones worse, because it fills an empty zone.
    pub(super) fn plan_leader_zone_change(&self, index: GroupIndex) -> Option<Change> {
        let group = &self.groups[index];
        let is_missing = |zone: &usize| group.target.iter().all(|it| self.nodes[*it].zone != *zone);
        if !self.required_zones(group).iter().any(is_missing) || !self.is_stable(group) {
            return None;
        }
        let new = self.choose_node(group, &group.target)?;
        let zone = self.nodes[new].zone;
        if !is_missing(&zone) || !self.required_zones(group).contains(&zone) {
            return None;
        }
        // One step cannot replace a voter of a group with one or two voters. Such a group only
        // grows now, and a later step removes the surplus replica.
        let old = self.choose_surplus(group).filter(|_| group.voters.len() > 2);
        let target = self.swap_replica(&group.target, old, Some(new));
        self.is_safe(group, &target).then_some((target, MoveReason::SpreadZones))
    }
}
