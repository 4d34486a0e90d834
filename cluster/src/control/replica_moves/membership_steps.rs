//! Computes the next Raft membership change that moves a group's replicas to the nodes that the
//! metadata assigns to the group.
//!
//! Each step depends only on the current state, so a new leader can continue a move at any point.
//! This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    metadata::group_placement::{Placement, Replica},
    replication::raft::{incarnation_of, node_of, raft_id},
};

/// Maximum number of entries that a learner may lag and still be promoted to voter, in addition to
/// the entries in flight.
const MAX_PROMOTION_LAG: u64 = 64;

/// A group's Raft membership and replication progress, as seen by its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ObservedMembership {
    /// The voter sets. There are two during joint consensus, and one otherwise.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// Raft ids of the learners.
    pub(crate) learners: BTreeSet<u64>,
    /// Whether this membership is committed.
    pub(crate) is_committed: bool,
    /// Whether the leader is neither a voter nor a learner in this membership.
    pub(crate) is_leader_removed: bool,
    /// The matched log index of each member, by Raft id.
    pub(crate) matched: BTreeMap<u64, u64>,
    /// The leader's last log index.
    pub(crate) last_index: u64,
    /// The number of entries by which a member can lag only because of its distance.
    pub(crate) max_in_flight: u64,
}

/// The next action that a leader takes to move its group's replicas to their assigned nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ReconcileStep {
    /// Do nothing, because the group is at its target or a change is in progress.
    Wait,
    /// Wait for learners to catch up.
    CatchUp,
    /// Add these replicas as learners.
    AddLearners(BTreeSet<u64>),
    /// Remove these learners from the group.
    RemoveLearners(BTreeSet<u64>),
    /// Complete a voter change by leaving joint consensus.
    LeaveJoint,
    /// Replace the voters with this set.
    ChangeVoters(BTreeSet<u64>),
    /// Transfer the leadership to a voter, because the leader has removed its own replica.
    HandOver,
    /// Report to the metadata group that this group's Raft membership now matches its planned
    /// replicas.
    ReportSettled,
}

impl ObservedMembership {
    fn is_caught_up(&self, id: u64) -> bool {
        let max_lag = MAX_PROMOTION_LAG + self.max_in_flight;
        self.matched.get(&id).is_some_and(|matched| matched + max_lag >= self.last_index)
    }
}

fn raft_ids(replicas: &[Replica]) -> BTreeSet<u64> {
    replicas.iter().map(|replica| raft_id(replica.node, replica.incarnation)).collect()
}

/// Returns the next step from the observed membership toward the desired placement.
pub(crate) fn next_step(desired: &Placement, observed: &ObservedMembership) -> ReconcileStep {
    let [voters] = &observed.voters[..] else {
        return if observed.is_committed && observed.voters.len() > 1 {
            ReconcileStep::LeaveJoint
        } else {
            ReconcileStep::Wait
        };
    };
    // The next leader finishes the move. If this leader reported the move as settled, its node would
    // stop the replica, and the group would have no leader until an election timeout.
    if observed.is_leader_removed && observed.is_committed {
        return ReconcileStep::HandOver;
    }
    let members = || voters.union(&observed.learners).copied();
    let is_newer = |id: u64| u64::from(incarnation_of(id)) > desired.version;
    if !observed.is_committed || members().any(is_newer) {
        // Start no new change until the current membership is committed. Also wait if a member is
        // newer than the placement in `desired`, because this node's metadata is then out of date.
        return ReconcileStep::Wait;
    }
    let (target, learners) = (raft_ids(&desired.target), raft_ids(&desired.learners));
    let missing: BTreeSet<u64> = target
        .union(&learners)
        .copied()
        .filter(|id| !members().any(|member| member == *id))
        .collect();
    if !missing.is_empty() {
        return ReconcileStep::AddLearners(missing);
    }
    let extra: BTreeSet<u64> = observed
        .learners
        .iter()
        .copied()
        .filter(|id| !target.contains(id) && !learners.contains(id))
        .collect();
    if !extra.is_empty() {
        return ReconcileStep::RemoveLearners(extra);
    }
    if *voters == target {
        return if desired.is_settled() {
            ReconcileStep::Wait
        } else {
            ReconcileStep::ReportSettled
        };
    }
    let incoming: Vec<u64> = target.difference(voters).copied().collect();
    if incoming.iter().all(|id| observed.is_caught_up(*id)) {
        return ReconcileStep::ChangeVoters(target);
    }
    // Some new replicas are still catching up, so the full change of voters must wait. A re-seeded
    // replica that has caught up can be promoted now, because it only replaces the old voter on the
    // same node.
    let mut next_voters = voters.clone();
    for id in incoming.iter().filter(|id| observed.is_caught_up(**id)) {
        if let Some(previous) = voters.iter().find(|voter| node_of(**voter) == node_of(*id)) {
            next_voters.remove(previous);
            next_voters.insert(*id);
        }
    }
    if next_voters == *voters {
        ReconcileStep::CatchUp
    } else {
        ReconcileStep::ChangeVoters(next_voters)
    }
}

#[cfg(test)]
mod tests {
    use heliograph_transport::NodeId;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);

    fn id_set(replicas: &[(NodeId, u32)]) -> BTreeSet<u64> {
        replicas.iter().map(|(node, incarnation)| raft_id(*node, *incarnation)).collect()
    }

    fn initial_membership() -> ObservedMembership {
        ObservedMembership {
            voters: vec![id_set(&[(A, 0), (B, 0), (C, 0)])],
            is_committed: true,
            last_index: 1000,
            max_in_flight: 0,
            ..ObservedMembership::default()
        }
    }

    /// Simulates a leader whose learners catch up instantly, and returns the steps that it takes.
    fn run_to_completion(
        desired: &mut Placement,
        observed: &mut ObservedMembership,
    ) -> Vec<ReconcileStep> {
        let mut steps = Vec::new();
        loop {
            let step = next_step(desired, observed);
            match &step {
                ReconcileStep::Wait => return steps,
                ReconcileStep::CatchUp => {
                    let last_index = observed.last_index;
                    observed.matched.extend(observed.learners.iter().map(|id| (*id, last_index)));
                }
                ReconcileStep::AddLearners(ids) => observed.learners.extend(ids),
                ReconcileStep::RemoveLearners(ids) => {
                    observed.learners.retain(|id| !ids.contains(id))
                }
                ReconcileStep::LeaveJoint => drop(observed.voters.remove(0)),
                ReconcileStep::ChangeVoters(ids) => {
                    observed.voters.push(ids.clone());
                    observed.learners.retain(|id| !ids.contains(id));
                }
                ReconcileStep::HandOver => observed.is_leader_removed = false,
                ReconcileStep::ReportSettled => desired.settle(),
            }
            steps.push(step);
            assert!(steps.len() < 20, "reconciliation did not converge: {steps:?}");
        }
    }

    #[test]
    fn settled_membership_needs_no_step() {
        assert_eq!(
            next_step(&Placement::initial(&[A, B, C]), &initial_membership()),
            ReconcileStep::Wait
        );
    }

    #[test]
    fn replica_move_adds_learner_then_changes_voters() {
        let mut desired = Placement::initial(&[A, B, C]);
        desired.retarget(&[A, B, D]);
        let mut observed = initial_membership();
        let d = id_set(&[(D, 1)]);
        let target = id_set(&[(A, 0), (B, 0), (D, 1)]);
        let expected = [
            ReconcileStep::AddLearners(d),
            ReconcileStep::CatchUp,
            ReconcileStep::ChangeVoters(target.clone()),
            ReconcileStep::LeaveJoint,
            ReconcileStep::ReportSettled,
        ];
        assert_eq!(run_to_completion(&mut desired, &mut observed), expected);
        assert_eq!(observed.voters, [target]);
        assert!(desired.is_settled());
    }

    #[test]
    fn learner_of_abandoned_target_is_removed() {
        let mut desired = Placement::initial(&[A, B, C]);
        desired.retarget(&[A, B, D]);
        let mut observed = initial_membership();
        observed.learners = id_set(&[(D, 1)]);
        desired.retarget(&[A, B, C]);
        assert_eq!(
            run_to_completion(&mut desired, &mut observed),
            [ReconcileStep::RemoveLearners(id_set(&[(D, 1)])), ReconcileStep::ReportSettled]
        );
    }

    #[test]
    fn reseeded_replica_is_promoted_without_waiting_for_other_learners() {
        let mut desired = Placement::initial(&[A, B, C]);
        desired.reseed(B).unwrap();
        desired.retarget(&[A, B, D]);
        let mut observed = initial_membership();
        observed.learners = id_set(&[(B, 1), (D, 2)]);
        observed.matched = BTreeMap::from([(raft_id(B, 1), 990)]);
        let next_voters = id_set(&[(A, 0), (B, 1), (C, 0)]);
        assert_eq!(next_step(&desired, &observed), ReconcileStep::ChangeVoters(next_voters));
    }

    #[test]
    fn uncommitted_membership_blocks_next_step() {
        let mut desired = Placement::initial(&[A, B, C]);
        desired.retarget(&[A, B, D]);
        let observed = ObservedMembership { is_committed: false, ..initial_membership() };
        assert_eq!(next_step(&desired, &observed), ReconcileStep::Wait);
        let voters = vec![id_set(&[(A, 0), (B, 0), (C, 0)]), id_set(&[(A, 0), (B, 0), (D, 1)])];
        let joint = ObservedMembership { voters, ..initial_membership() };
        assert_eq!(next_step(&desired, &joint), ReconcileStep::LeaveJoint);
        assert_eq!(
            next_step(&desired, &ObservedMembership { is_committed: false, ..joint }),
            ReconcileStep::Wait
        );
    }

    #[test]
    fn stale_metadata_does_not_change_membership() {
        let desired = Placement::initial(&[A, B, C]);
        let voters = vec![id_set(&[(A, 0), (B, 0), (D, 1)])];
        assert_eq!(
            next_step(&desired, &ObservedMembership { voters, ..initial_membership() }),
            ReconcileStep::Wait
        );
    }

    #[test]
    fn metadata_group_adds_learner_then_promotes_it() {
        let mut desired = Placement::initial(&[A, B, C]);
        desired.add_learner(D);
        let mut observed = initial_membership();
        assert_eq!(
            run_to_completion(&mut desired, &mut observed),
            [ReconcileStep::AddLearners(id_set(&[(D, 1)]))]
        );
        desired.retarget_voters(&[D, B, C]);
        let steps = run_to_completion(&mut desired, &mut observed);
        assert_eq!(steps.last(), Some(&ReconcileStep::ReportSettled));
        assert_eq!(observed.voters, [id_set(&[(D, 1), (B, 0), (C, 0)])]);
    }
}
