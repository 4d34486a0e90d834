use std::collections::BTreeMap;

use heliograph_transport::NodeId;
use proptest::prelude::*;

use super::{
    entry_points::{count_remaining_moves, plan, run_to_completion},
    initial::initial_placement,
    planner_tests::{any_view_with_leader_zones, converge, ids, min_zone_skew, reasons, view},
    view::{ClusterView, MoveReason, PlacementStatus, PlannerLimits},
};
use crate::metadata::leader_zones::leader_rank;

const SIX_NODES: [&str; 6] = ["a", "b", "c", "a", "b", "c"];

fn preferring(leader_zones: &[&str], view: ClusterView) -> ClusterView {
    ClusterView { leader_zones: leader_zones.iter().map(|it| (*it).to_owned()).collect(), ..view }
}

/// Returns the number of groups that each node leads while the zones `down` are down.
fn leader_counts(view: &ClusterView, down: &[&str]) -> Vec<usize> {
    let mut counts = vec![0; view.nodes.len()];
    for group in &view.groups {
        let leader = group.target.iter().find(|id| !down.contains(&view.zone(id))).unwrap();
        counts[usize::from(leader.0) - 1] += 1;
    }
    counts
}

#[test]
fn targets_follow_leader_zones_without_moving_replicas() {
    let mut view = preferring(&["c", "b"], view(&SIX_NODES, &[&[1, 2, 3], &[4, 6, 5]]));
    // The metadata group has no weight, but follows the leader zones too.
    view.groups[0].weight = 0;
    let steps = plan(&view, PlannerLimits::BACKGROUND);
    assert_eq!(reasons(&steps), [MoveReason::BalanceLeaders; 2]);
    assert_eq!([ids(&steps[0]), ids(&steps[1])], [[3, 2, 1], [6, 5, 4]]);
    let limits = PlannerLimits { max_leader_changes: 1, ..PlannerLimits::BACKGROUND };
    assert_eq!(plan(&view, limits).len(), 1);
}

#[test]
fn leaders_are_even_in_first_and_second_zone_and_in_unlisted_zones() {
    for (leader_zones, after_loss) in
        [(&["b", "c"][..], [0, 0, 6, 0, 0, 6]), (&["b"], [3, 0, 3, 3, 0, 3])]
    {
        let mut view = preferring(leader_zones, view(&SIX_NODES, &[&[1, 2, 3][..]; 12]));
        run_to_completion(&mut view);
        assert_eq!(leader_counts(&view, &[]), [0, 6, 0, 0, 6, 0]);
        assert_eq!(leader_counts(&view, &["b"]), after_loss);
    }
}

#[test]
fn leaders_are_even_in_zones_that_have_two_replicas_of_a_group() {
    let mut view = preferring(&["a", "b"], view(&SIX_NODES, &[&[3, 2, 1, 4, 5][..]; 12]));
    for group in &mut view.groups {
        group.desired_replicas = 5;
    }
    run_to_completion(&mut view);
    assert_eq!(leader_counts(&view, &[]), [6, 0, 0, 6, 0, 0]);
    assert_eq!(leader_counts(&view, &["a"]), [0, 6, 0, 0, 6, 0]);
}

#[test]
fn silent_nodes_do_not_change_the_order() {
    let settled = preferring(&["a", "b"], view(&SIX_NODES, &[&[1, 2, 3], &[4, 5, 6]]));
    for silent in [&[0][..], &[0, 3], &[1, 4]] {
        let mut view = settled.clone();
        for index in silent {
            view.nodes[*index].status = PlacementStatus::Cordoned;
            view.nodes[*index].is_live = false;
        }
        assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
    }
}

#[test]
fn replacement_stays_in_the_leader_zone_and_becomes_first() {
    let mut view = preferring(&["a"], view(&["a", "b", "c", "d", "a"], &[&[1, 2, 3]]));
    view.set_status(1, PlacementStatus::Lost);
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [5, 2, 3]);
}

#[test]
fn shrinking_group_keeps_its_replicas_in_the_leader_zones() {
    let zones = ["a", "b", "c", "d", "e"];
    let mut view = preferring(&["e", "d"], view(&zones, &[&[5, 4, 1, 2, 3]]));
    view.groups[0].desired_replicas = 3;
    assert_eq!(count_remaining_moves(&view), 2);
    run_to_completion(&mut view);
    assert_eq!(view.groups[0].target[..2], [NodeId(5), NodeId(4)]);
}

#[test]
fn new_cluster_starts_with_its_leaders_in_the_preferred_zone() {
    let nodes = Vec::from_iter((1..).map(NodeId).zip(["a", "b", "c", "d"].map(str::to_owned)));
    for replicas in [1, 3] {
        let shards = initial_placement(&nodes, 8, replicas, &["d".to_owned()]);
        let is_expected = |it: &Vec<_>| it[0] == NodeId(4) && it.len() == usize::from(replicas);
        assert!(shards.iter().all(is_expected), "{shards:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn groups_reach_the_leader_zones_and_stay_spread(
        view in any_view_with_leader_zones(Just(PlacementStatus::Available)),
        seed: u64,
    ) {
        let mut view = view;
        converge(&mut view, PlannerLimits::REBALANCE, seed)?;
        prop_assert_eq!(plan(&view, PlannerLimits::UNLIMITED), vec![]);
        let count_zones = |ids: &[NodeId]| {
            let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
            for id in ids {
                *counts.entry(view.zone(id)).or_default() += 1;
            }
            counts
        };
        let sizes = count_zones(&Vec::from_iter(view.nodes.iter().map(|node| node.id)));
        let listed = view.leader_zones.iter().map(String::as_str);
        let listed = Vec::from_iter(listed.filter(|zone| sizes.contains_key(zone)));
        let sizes = Vec::from_iter(sizes.into_values());
        for group in &view.groups {
            let rank = |id: &NodeId| leader_rank(&view.leader_zones, view.zone(id));
            prop_assert!(group.target.is_sorted_by_key(rank), "{:?}", group);
            let counts = count_zones(&group.target);
            for zone in listed.iter().take(group.desired_replicas / 2 + 1) {
                prop_assert!(counts.contains_key(zone), "{:?}", group);
            }
            let skew: usize = counts.values().map(|count| count * count).sum();
            let desired = group.desired_replicas.min(view.nodes.len());
            prop_assert_eq!(skew, min_zone_skew(&sizes, desired), "{:?}", group);
        }
    }
}
