//! Entry points of the placement planner.

use super::{
    planner_state::{GroupIndex, PlannerState},
    view::{ClusterView, PlacementStep, PlannerLimits},
};

/// Maximum number of planning rounds in `run_to_completion`. Each round can change every Raft group
/// once, and a group needs only a few changes. The limit only protects against an endless loop.
const MAX_ROUNDS: usize = 64;

/// Returns the next placement steps, with the most urgent first.
pub fn plan(view: &ClusterView, limits: PlannerLimits) -> Vec<PlacementStep> {
    let mut planner = PlannerState::new(view, limits);
    plan_repairs(&mut planner);
    plan_zone_spread(&mut planner);
    planner.balance_replicas();
    planner.balance_leaders();
    planner.steps
}

/// Returns the number of replica moves that will still be needed after the current moves finish,
/// assuming that the cluster does not change.
pub fn count_remaining_moves(view: &ClusterView) -> usize {
    let mut view = view.clone();
    settle_all(&mut view);
    run_to_completion(&mut view)
}

/// Plans placement changes and applies them to `view` until no more are needed. Returns the number
/// of replica moves.
pub(super) fn run_to_completion(view: &mut ClusterView) -> usize {
    let mut moves = 0;
    for _ in 0..MAX_ROUNDS {
        let steps = plan(view, PlannerLimits::UNLIMITED);
        if steps.is_empty() {
            break;
        }
        moves += steps.iter().filter(|step| step.reason.moves_replicas()).count();
        let groups = &mut view.groups;
        // The planner does not return its steps in the order of `groups`, so build a map from group
        // id to position.
        let positions: std::collections::BTreeMap<_, _> =
            groups.iter().enumerate().map(|(position, group)| (group.group, position)).collect();
        for step in steps {
            groups[positions[&step.group]].target = step.target;
        }
        settle_all(view);
    }
    moves
}

/// Updates `view` as if every Raft group had finished moving to its desired nodes.
fn settle_all(view: &mut ClusterView) {
    for group in &mut view.groups {
        group.voters.clone_from(&group.target);
        group.joining.clear();
        group.is_settled = true;
    }
}

fn plan_repairs(planner: &mut PlannerState<'_>) {
    let repair_priority = |index: GroupIndex| {
        let (_, reason) = planner.plan_repair(index)?;
        Some((reason, planner.fault_tolerance(index), index))
    };
    let mut needed: Vec<_> = (0..planner.groups.len()).filter_map(repair_priority).collect();
    needed.sort_unstable_by_key(|(reason, fault_tolerance, index)| {
        (*fault_tolerance, *reason, *index)
    });
    for (_, _, index) in needed {
        // Plan this group's repair again instead of reusing the earlier result. The repairs of
        // other groups in this loop have changed the number of replicas per node since then.
        let is_moving = !planner.groups[index].is_settled;
        if (is_moving || planner.can_move())
            && let Some((target, reason)) = planner.plan_repair(index)
        {
            planner.set_target(index, target, reason);
        }
    }
}

fn plan_zone_spread(planner: &mut PlannerState<'_>) {
    for index in 0..planner.groups.len() {
        if !planner.can_move() || planner.moving >= planner.limits.max_balancing {
            return;
        }
        let change =
            planner.plan_zone_change(index).or_else(|| planner.plan_leader_zone_change(index));
        if let Some((target, reason)) = change {
            planner.set_target(index, target, reason);
        }
    }
}
