//! Planner tests with 100 nodes and 4,096 groups, using a simple model instead of Raft.

use std::{collections::BTreeMap, time::Instant};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    entry_points::plan,
    initial::initial_placement,
    view::{ClusterView, GroupView, NodeView, PlacementStatus, PlannerLimits},
};

const NODES: u16 = 100;
const ZONES: u16 = 5;
const GROUPS: u16 = 4096;

fn nodes(ids: std::ops::RangeInclusive<u16>) -> Vec<(NodeId, String)> {
    ids.map(|id| (NodeId(id), format!("zone-{}", id % ZONES))).collect()
}

fn available_node((id, zone): (NodeId, String)) -> NodeView {
    NodeView { id, zone, status: PlacementStatus::Available, is_live: true }
}

fn large_cluster() -> ClusterView {
    let nodes = nodes(1..=NODES);
    let groups =
        (0..).zip(initial_placement(&nodes, GROUPS, 3, &[])).map(|(index, target)| GroupView {
            group: GroupId(index),
            desired_replicas: 3,
            weight: 1,
            voters: target.clone(),
            target,
            joining: Vec::new(),
            is_settled: true,
        });
    ClusterView {
        groups: groups.collect(),
        nodes: nodes.into_iter().map(available_node).collect(),
        leader_zones: Vec::new(),
    }
}

fn plan_and_apply(view: &mut ClusterView, limits: PlannerLimits) -> usize {
    let steps = plan(view, limits);
    for step in &steps {
        // In this test, the groups are stored in order of their ids, so a group's id is also its
        // index in `view.groups`.
        let group = &mut view.groups[step.group.0 as usize];
        group.target.clone_from(&step.target);
        let is_new = |id: &&NodeId| !group.voters.contains(id);
        group.joining = step.target.iter().filter(is_new).copied().collect();
        group.is_settled = !step.reason.moves_replicas();
    }
    steps.len()
}

/// Simulates that replica moves finish. A group's moves finish only if all of its new replicas are
/// on live nodes.
fn settle(view: &mut ClusterView) {
    let live: Vec<_> = view.nodes.iter().filter(|node| node.is_live).map(|node| node.id).collect();
    for group in &mut view.groups {
        if !group.is_settled && group.joining.iter().all(|id| live.contains(id)) {
            group.voters.clone_from(&group.target);
            group.joining.clear();
            group.is_settled = true;
        }
    }
}

/// Repeatedly plans placement changes and completes them, until no more are needed. Returns the
/// number of planning rounds.
fn converge(view: &mut ClusterView, limits: PlannerLimits) -> usize {
    for round in 0..4000 {
        if plan_and_apply(view, limits) == 0 && view.groups.iter().all(|group| group.is_settled) {
            return round;
        }
        settle(view);
    }
    panic!("planning did not converge");
}

fn spread(view: &ClusterView, select: impl Fn(&GroupView) -> &[NodeId]) -> (usize, usize) {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for node in view.nodes.iter().filter(|node| node.status == PlacementStatus::Available) {
        counts.insert(node.id, 0);
    }
    for id in view.groups.iter().flat_map(select) {
        *counts.entry(*id).or_default() += 1;
    }
    (*counts.values().min().unwrap(), *counts.values().max().unwrap())
}

fn assert_even(view: &ClusterView) {
    for range in [spread(view, |group| &group.voters), spread(view, |group| &group.target[..1])] {
        assert!(range.1 - range.0 <= 1, "{range:?}");
    }
    for group in &view.groups {
        let zone = |id: &NodeId| id.0 % ZONES;
        let mut zones: Vec<_> = group.voters.iter().map(zone).collect();
        zones.sort_unstable();
        zones.dedup();
        assert_eq!(zones.len(), 3, "{group:?}");
    }
}

fn mark_lost(view: &mut ClusterView, ids: impl Iterator<Item = u16>) {
    for id in ids {
        let node = &mut view.nodes[usize::from(id - 1)];
        node.is_live = false;
        node.status = PlacementStatus::Lost;
    }
}

#[test]
#[ignore = "slow"]
fn large_cluster_repairs_and_rebalances_after_multiple_failures() {
    let mut view = large_cluster();
    assert_even(&view);
    assert_eq!(
        plan_and_apply(&mut view, PlannerLimits::UNLIMITED),
        0,
        "a new cluster should need no steps"
    );

    // Four nodes in different zones fail while a new node joins. Later, while the lost replicas are
    // being replaced, a fifth node fails.
    mark_lost(&mut view, [7, 23, 49, 86].into_iter());
    view.nodes.extend(nodes(101..=101).into_iter().map(available_node));
    let quorate: Vec<bool> = view
        .groups
        .iter()
        .map(|group| group.voters.iter().filter(|id| [7, 23, 49, 86].contains(&id.0)).count() < 2)
        .collect();
    for _ in 0..3 {
        plan_and_apply(&mut view, PlannerLimits::REBALANCE);
    }
    let fifth_lost = view.groups.iter().find_map(|group| group.joining.first()).unwrap().0;
    mark_lost(&mut view, [fifth_lost].into_iter());
    converge(&mut view, PlannerLimits::REBALANCE);
    for (group, was_quorate) in view.groups.iter().zip(&quorate) {
        let lost = group.voters.iter().filter(|id| [7, 23, 49, 86].contains(&id.0)).count();
        if *was_quorate && !group.voters.contains(&NodeId(fifth_lost)) {
            assert_eq!(lost, 0, "{group:?}");
        }
    }

    // Bring all failed nodes back. The groups that could not be repaired must then recover, and the
    // cluster must become balanced.
    for node in &mut view.nodes {
        node.is_live = true;
        node.status = PlacementStatus::Available;
    }
    converge(&mut view, PlannerLimits::REBALANCE);
    assert_even(&view);
}

#[test]
fn large_cluster_follows_leader_zones_and_stays_even() {
    let mut view = large_cluster();
    view.leader_zones = vec!["zone-3".to_owned(), "zone-1".to_owned()];
    converge(&mut view, PlannerLimits::UNLIMITED);
    for (position, zones) in [&[3][..], &[1], &[0, 2, 4]].into_iter().enumerate() {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for group in &view.groups {
            *counts.entry(group.target[position]).or_default() += 1;
        }
        let expected = (1..=NODES).filter(|id| zones.contains(&(id % ZONES))).map(NodeId);
        assert!(counts.keys().copied().eq(expected), "{counts:?}");
        assert!(counts.values().max().unwrap() - counts.values().min().unwrap() <= 1, "{counts:?}");
    }
}

/// Measures the time to plan replica placement. Run it with `cargo test --release -p
/// heliograph-cluster-state --lib -- --ignored --nocapture planning_time`.
#[test]
#[ignore = "benchmark whose timings depend on machine load"]
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn manual_planning_time_at_scale() {
    let measure = |label: &str, view: &ClusterView, limits: PlannerLimits| {
        let mut times: Vec<_> = (0..21)
            .map(|_| {
                let started = Instant::now();
                let steps = plan(view, limits).len();
                (started.elapsed(), steps)
            })
            .collect();
        times.sort_unstable();
        let (median, steps) = times[10];
        println!("{label}: {steps} steps, median {median:?}, longest {:?}", times[20].0);
    };
    let started = Instant::now();
    let mut view = large_cluster();
    println!("placing a new cluster: {:?}", started.elapsed());
    measure("nothing to do", &view, PlannerLimits::BACKGROUND);
    view.nodes.extend(nodes(101..=101).into_iter().map(available_node));
    measure("a node has joined", &view, PlannerLimits::BACKGROUND);
    measure("a node has joined, no limits", &view, PlannerLimits::UNLIMITED);
    mark_lost(&mut view, [7].into_iter());
    measure("a node is lost", &view, PlannerLimits::BACKGROUND);
    mark_lost(&mut view, 1..=20);
    measure("20 nodes are lost", &view, PlannerLimits::BACKGROUND);
    measure("20 nodes are lost, no limits", &view, PlannerLimits::UNLIMITED);
}
