use std::collections::{BTreeMap, BTreeSet};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use proptest::prelude::*;

use super::{
    entry_points::{count_remaining_moves, plan, run_to_completion},
    view::{
        ClusterView, GroupView, MoveReason, NodeView, PlacementStatus, PlacementStep, PlannerLimits,
    },
};
use crate::metadata::leader_zones::{leader_rank, required_zones};

fn node(id: u16, zone: &str) -> NodeView {
    NodeView {
        id: NodeId(id),
        zone: zone.into(),
        status: PlacementStatus::Available,
        is_live: true,
    }
}

fn group(index: u32, target: &[u16]) -> GroupView {
    let target: Vec<_> = target.iter().map(|id| NodeId(*id)).collect();
    GroupView {
        group: GroupId(index),
        desired_replicas: 3,
        weight: 1,
        voters: target.clone(),
        target,
        joining: Vec::new(),
        is_settled: true,
    }
}

pub(super) fn view(zones: &[&str], groups: &[&[u16]]) -> ClusterView {
    let nodes = (1..).zip(zones).map(|(id, zone)| node(id, zone));
    let groups = (1..).zip(groups).map(|(index, target)| group(index, target));
    ClusterView { nodes: nodes.collect(), groups: groups.collect(), leader_zones: Vec::new() }
}

fn is_live(status: PlacementStatus) -> bool {
    !matches!(status, PlacementStatus::Lost | PlacementStatus::Awaited)
}

fn same_nodes(a: &[NodeId], b: &[NodeId]) -> bool {
    a.len() == b.len() && a.iter().all(|node| b.contains(node))
}

impl ClusterView {
    pub(super) fn set_status(&mut self, id: u16, status: PlacementStatus) {
        let node = self.nodes.iter_mut().find(|node| node.id == NodeId(id)).unwrap();
        node.status = status;
        node.is_live = is_live(status);
    }

    /// Applies a step's target like the metadata state machine does.
    pub(super) fn apply_step(&mut self, step: &PlacementStep) {
        let group = self.groups.iter_mut().find(|group| group.group == step.group).unwrap();
        group.joining.retain(|node| step.target.contains(node));
        for node in &step.target {
            if !group.voters.contains(node) && !group.joining.contains(node) {
                group.joining.push(*node);
            }
        }
        group.target.clone_from(&step.target);
        group.is_settled = same_nodes(&group.target, &group.voters);
    }

    /// Simulates that a Raft group completes its membership change, so that its desired nodes
    /// become its voters.
    pub(super) fn settle(&mut self, index: usize) {
        let group = &mut self.groups[index];
        group.voters.clone_from(&group.target);
        group.joining.clear();
        group.is_settled = true;
    }

    fn is_live(&self, id: &NodeId) -> bool {
        self.nodes.iter().any(|node| node.id == *id && node.is_live)
    }

    pub(super) fn zone(&self, id: &NodeId) -> &str {
        self.nodes.iter().find(|node| node.id == *id).map_or("", |node| node.zone.as_str())
    }

    fn status(&self, id: &NodeId) -> PlacementStatus {
        let found = self.nodes.iter().find(|node| node.id == *id);
        found.map_or(PlacementStatus::Lost, |node| node.status)
    }
}

pub(super) fn ids(step: &PlacementStep) -> Vec<u16> {
    step.target.iter().map(|id| id.0).collect()
}

pub(super) fn reasons(steps: &[PlacementStep]) -> Vec<MoveReason> {
    steps.iter().map(|step| step.reason).collect()
}

#[test]
fn balanced_cluster_needs_no_steps() {
    let view = view(&["a", "b", "c"], &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
    assert_eq!(count_remaining_moves(&view), 0);
}

#[test]
fn replicas_of_lost_node_are_replaced_in_same_zone() {
    let mut view = view(&["a", "b", "c", "c", "a"], &[&[1, 2, 3], &[3, 1, 2]]);
    view.set_status(3, PlacementStatus::Lost);
    let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
    assert_eq!(reasons(&steps), [MoveReason::Replace, MoveReason::Replace]);
    assert_eq!(ids(&steps[0]), [1, 2, 4]);
    // The lost node was the preferred leader of the second group. The planner must choose a node
    // that already has the group's data as the new preferred leader, and not the newly added node.
    assert_eq!(ids(&steps[1]), [2, 1, 4]);
}

#[test]
fn lost_node_stays_in_target_without_replacement() {
    let mut view = view(&["a", "b", "c"], &[&[1, 2, 3]]);
    view.set_status(3, PlacementStatus::Lost);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
}

#[test]
fn briefly_silent_node_is_not_replaced() {
    let mut view = view(&["a", "b", "c", "c"], &[&[1, 2, 3]]);
    view.nodes[2].status = PlacementStatus::Cordoned;
    view.nodes[2].is_live = false;
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
}

#[test]
fn leaving_node_keeps_replicas_until_replacement_exists() {
    let mut view = view(&["a", "b", "c"], &[&[3, 1, 2]]);
    view.set_status(3, PlacementStatus::Leaving);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
    view.nodes.push(node(4, "c"));
    let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
    assert_eq!((ids(&steps[0]), steps[0].reason), (vec![1, 2, 4], MoveReason::Evacuate));
}

#[test]
fn move_is_reverted_when_destination_is_lost_or_leaving() {
    for status in [PlacementStatus::Lost, PlacementStatus::Leaving] {
        let mut view = view(&["a"; 4], &[&[1, 2, 3]]);
        let target = [1, 2, 4].map(NodeId).to_vec();
        view.apply_step(&PlacementStep {
            group: GroupId(1),
            target,
            reason: MoveReason::BalanceReplicas,
        });
        view.set_status(4, status);
        view.nodes[3].is_live = false;
        assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [1, 2, 3], "{status:?}");
    }
}

#[test]
fn unfinished_move_yields_to_a_repair_but_a_repair_is_not_canceled() {
    for status in [PlacementStatus::Lost, PlacementStatus::Leaving] {
        let mut view = view(&["a"; 5], &[&[1, 2, 3]]);
        let (target, reason) = ([1, 2, 4].map(NodeId).to_vec(), MoveReason::BalanceReplicas);
        view.apply_step(&PlacementStep { group: GroupId(1), target, reason });
        // The planner sees a node that is low on space as cordoned and not live.
        view.set_status(4, PlacementStatus::Cordoned);
        view.nodes[3].is_live = false;
        assert_eq!(plan(&view, PlannerLimits::REPAIRS_ONLY), []);

        view.set_status(2, status);
        for expected in [[1, 2, 3], [1, 3, 5]] {
            let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
            assert_eq!(Vec::from_iter(steps.iter().map(ids)), [expected], "{status:?}");
            view.apply_step(&steps[0]);
        }
        assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
        view.set_status(1, PlacementStatus::Leaving);
        assert_eq!(plan(&view, PlannerLimits::UNLIMITED), [], "the repair must continue");
    }
}

#[test]
fn leaving_node_with_unfinished_reseed_is_replaced() {
    let mut view = view(&["a"; 4], &[&[1, 2, 3]]);
    (view.groups[0].joining, view.groups[0].is_settled) = (vec![NodeId(3)], false);
    view.set_status(3, PlacementStatus::Leaving);
    view.nodes[2].is_live = false;
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [1, 2, 4]);
}

#[test]
fn leaving_node_is_not_evacuated_to_cordoned_node() {
    let mut view = view(&["a", "b", "c", "d"], &[&[3, 1, 2]]);
    view.set_status(3, PlacementStatus::Leaving);
    view.set_status(4, PlacementStatus::Cordoned);
    assert_eq!(plan(&view, PlannerLimits::REPAIRS_ONLY), []);
}

#[test]
fn two_voter_group_grows_before_removing_voter() {
    let mut view = view(&["a", "b", "c"], &[&[1, 2]]);
    view.groups[0].desired_replicas = 2;
    view.set_status(2, PlacementStatus::Leaving);
    let grow = plan(&view, PlannerLimits::REPAIRS_ONLY);
    assert_eq!(ids(&grow[0]), [1, 2, 3]);
    view.apply_step(&grow[0]);
    assert_eq!(
        plan(&view, PlannerLimits::REPAIRS_ONLY),
        [],
        "no step is expected before the group settles"
    );
    view.settle(0);
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [1, 3]);
}

#[test]
fn group_without_live_majority_is_unchanged() {
    let mut view = view(&["a", "b", "c", "d", "e"], &[&[1, 2, 3]]);
    view.set_status(2, PlacementStatus::Lost);
    view.set_status(3, PlacementStatus::Lost);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
}

#[test]
fn leaving_replica_stays_while_needed_for_quorum() {
    let mut view = view(&["a", "b", "c"], &[&[1, 2, 3]]);
    view.set_status(2, PlacementStatus::Leaving);
    view.set_status(3, PlacementStatus::Lost);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
}

#[test]
fn unsettled_group_is_unchanged_until_destination_is_lost() {
    let mut view = view(&["a", "b", "c", "c", "c"], &[&[1, 2, 3]]);
    view.set_status(3, PlacementStatus::Lost);
    let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
    assert_eq!(ids(&steps[0]), [1, 2, 4]);
    view.apply_step(&steps[0]);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
    view.set_status(4, PlacementStatus::Lost);
    assert_eq!(ids(&plan(&view, PlannerLimits::UNLIMITED)[0]), [1, 2, 5]);
}

#[test]
fn least_fault_tolerant_group_is_repaired_first() {
    let mut view = view(&["a"; 7], &[&[1, 2, 3, 4, 5], &[5, 6, 1]]);
    view.groups[0].desired_replicas = 5;
    view.set_status(5, PlacementStatus::Lost);
    let limits = PlannerLimits { max_moving: 1, ..PlannerLimits::REPAIRS_ONLY };
    assert_eq!(plan(&view, limits)[0].group, GroupId(2));
}

#[test]
fn group_grows_when_node_is_added() {
    let mut view = view(&["a", "b"], &[&[1, 2]]);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
    view.nodes.push(node(3, "b"));
    let steps = plan(&view, PlannerLimits::UNLIMITED);
    assert_eq!((ids(&steps[0]), steps[0].reason), (vec![1, 2, 3], MoveReason::Grow));
}

#[test]
fn replicas_spread_into_unused_zone() {
    let view = view(&["a", "a", "b", "c"], &[&[1, 2, 3]]);
    let steps = plan(&view, PlannerLimits::REBALANCE);
    assert_eq!((ids(&steps[0]), steps[0].reason), (vec![1, 3, 4], MoveReason::SpreadZones));
}

#[test]
fn multi_hop_path_balances_when_single_move_cannot() {
    // Node 1 has too many replicas, and node 3 has none. Nodes 2 and 3 are both in zone b. Most
    // groups on node 1 already have a replica on node 2, so they cannot move a second replica into
    // zone b. Only the groups without a replica on node 2 can move from node 1 to node 3.
    let mut view =
        view(&["a", "b", "b", "d"], &[&[1, 2], &[1, 2], &[1, 2], &[1, 4], &[4, 1], &[4, 2]]);
    for group in &mut view.groups {
        group.desired_replicas = 2;
    }
    run_to_completion(&mut view);
    let mut loads: BTreeMap<NodeId, usize> = BTreeMap::new();
    for id in view.groups.iter().flat_map(|group| &group.target) {
        *loads.entry(*id).or_default() += 1;
    }
    assert_eq!(loads.values().copied().collect::<Vec<_>>(), [3, 3, 3, 3]);
}

#[test]
fn balancing_waits_for_repairs() {
    let mut view = view(&["a"; 5], &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], &[1, 2, 4]]);
    view.set_status(3, PlacementStatus::Lost);
    let steps = plan(&view, PlannerLimits { max_leader_changes: 0, ..PlannerLimits::BACKGROUND });
    assert_eq!(reasons(&steps), [MoveReason::Replace; 3]);
}

#[test]
fn plan_respects_move_and_incoming_limits() {
    let mut view = view(&["a"; 5], &[&[1_u16, 2, 3][..]; 9]);
    view.set_status(3, PlacementStatus::Lost);
    let limits =
        PlannerLimits { max_moving: 5, max_incoming: 2, max_balancing: 0, max_leader_changes: 0 };
    assert_eq!(
        plan(&view, limits).len(),
        4,
        "each of the two free nodes should receive two replicas"
    );
    let limits = PlannerLimits { max_moving: 3, ..limits };
    let steps = plan(&view, limits);
    assert_eq!(steps.len(), 3);
    for step in &steps {
        view.apply_step(step);
    }
    assert_eq!(plan(&view, limits), [], "three moves in progress should exhaust the limit");
}

#[test]
fn cordoned_node_gets_no_leaderships_or_replicas() {
    let mut view = view(&["a"; 4], &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 3], &[1, 2, 3]]);
    view.set_status(2, PlacementStatus::Cordoned);
    for step in plan(&view, PlannerLimits::UNLIMITED) {
        assert_ne!(step.target[0], NodeId(2));
    }
    view.set_status(4, PlacementStatus::Cordoned);
    let steps = plan(&view, PlannerLimits::UNLIMITED);
    assert!(steps.iter().all(|step| step.reason == MoveReason::BalanceLeaders), "{steps:?}");
}

#[test]
fn single_replica_group_grows_to_two_while_moving() {
    let mut view = view(&["a", "a"], &[&[1], &[1], &[1], &[1]]);
    for group in &mut view.groups {
        group.desired_replicas = 1;
    }
    let steps = plan(&view, PlannerLimits::UNLIMITED);
    assert_eq!(steps.len(), 2, "half of the groups should move: {steps:?}");
    assert!(steps.iter().all(|step| step.target.len() == 2));
    run_to_completion(&mut view);
    let on_first = view.groups.iter().filter(|group| group.target == [NodeId(1)]).count();
    assert_eq!(on_first, 2);
}

/// Returns six measures of how bad a replica placement is, with the most important first:
/// misplaced replicas, imbalance across zones, leader zones without a replica, imbalance of
/// replicas, targets that are out of order, and imbalance of leaders.
fn cost(view: &ClusterView) -> [usize; 6] {
    let usable = |id: &NodeId| view.status(id).is_usable();
    let count = view.nodes.iter().filter(|node| usable(&node.id)).count();
    let mut misplaced = 0;
    let mut zone_skew = 0;
    let (mut missing, mut unordered) = (0, 0);
    let rank = |id: &NodeId| leader_rank(&view.leader_zones, view.zone(id));
    let mut leader_zones = view.leader_zones.clone();
    leader_zones.retain(|zone| view.nodes.iter().any(|it| it.zone == *zone && usable(&it.id)));
    let mut loads: BTreeMap<NodeId, usize> = BTreeMap::new();
    let mut leader_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for group in &view.groups {
        let usable_replicas = group.target.iter().filter(|id| usable(id)).count();
        let desired = group.desired_replicas.min(count);
        misplaced +=
            (group.target.len() - usable_replicas) + 2 * desired.saturating_sub(usable_replicas);
        misplaced += usable_replicas.saturating_sub(desired);
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        for id in &group.target {
            *zones.entry(view.zone(id)).or_default() += 1;
            *loads.entry(*id).or_default() += group.weight;
        }
        zone_skew += zones.values().map(|count| count * count).sum::<usize>();
        let required = required_zones(&leader_zones, group.desired_replicas);
        missing += required.iter().filter(|zone| !zones.contains_key(zone.as_str())).count();
        unordered += usize::from(!group.target.is_sorted_by_key(rank));
        let mut ranks = BTreeSet::new();
        for id in group.target.iter().filter(|id| ranks.insert(rank(id))) {
            *leader_counts.entry(*id).or_default() += group.weight;
        }
    }
    let squares = |counts: &BTreeMap<NodeId, usize>| counts.values().map(|n| n * n).sum::<usize>();
    [misplaced, zone_skew, missing, squares(&loads), unordered, squares(&leader_counts)]
}

/// Checks that one planned placement change is safe. For example, it must change at most one
/// replica and keep a majority of the group on live nodes.
fn check_step(view: &ClusterView, step: &PlacementStep) -> Result<(), TestCaseError> {
    let group = view.groups.iter().find(|group| group.group == step.group).unwrap();
    let target: BTreeSet<_> = step.target.iter().collect();
    prop_assert_eq!(target.len(), step.target.len(), "target contains a node twice");
    let rank = |id: &NodeId| leader_rank(&view.leader_zones, view.zone(id));
    prop_assert!(step.target.is_sorted_by_key(rank), "target ignores the leader zones");
    let is_blocked = group.joining.iter().any(|id| view.status(id) == PlacementStatus::Lost);
    prop_assert!(group.is_settled || is_blocked, "unsettled group changed");
    let dropped = group.voters.iter().filter(|id| !target.contains(id)).count();
    let added: Vec<_> = step.target.iter().filter(|id| !group.target.contains(id)).collect();
    prop_assert!(dropped <= 1 && added.len() <= 1, "step changes more than one replica");
    prop_assert!(
        added.is_empty() || dropped * 2 < group.voters.len(),
        "step replaces more than a minority of the voters"
    );
    let live = step.target.iter().filter(|id| view.is_live(id)).count();
    prop_assert!(live * 2 > step.target.len(), "target has no live majority");
    let with_data = step.target.iter().filter(|id| group.voters.contains(id) && view.is_live(id));
    prop_assert!(with_data.count() > 0, "no live node in the target has the data");
    for id in added {
        prop_assert!(
            view.is_live(id) && view.status(id) == PlacementStatus::Available,
            "replica added to unavailable node {id}"
        );
    }
    Ok(())
}

fn status() -> impl Strategy<Value = PlacementStatus> {
    prop_oneof![
        8 => Just(PlacementStatus::Available),
        1 => Just(PlacementStatus::Cordoned),
        1 => Just(PlacementStatus::Awaited),
        1 => Just(PlacementStatus::Leaving),
        2 => Just(PlacementStatus::Lost),
    ]
}

/// Generates a cluster with up to four zones and randomly placed groups.
fn any_view(
    statuses: impl Strategy<Value = PlacementStatus>,
) -> impl Strategy<Value = ClusterView> {
    let nodes = prop::collection::vec((0..4_usize, statuses), 1..10);
    let groups = prop::collection::vec(
        (prop::sample::select(vec![1_usize, 3, 3, 3, 5]), 1..6_usize, any::<u64>()),
        1..24,
    );
    (nodes, groups).prop_map(|(nodes, groups)| {
        let nodes: Vec<_> = (1..)
            .zip(nodes)
            .map(|(id, (zone, status))| NodeView {
                status,
                is_live: is_live(status),
                ..node(id, ["a", "b", "c", "d"][zone])
            })
            .collect();
        let desired = groups[0].0;
        let groups = (1..).zip(groups).map(|(index, (_, size, seed))| {
            let mut all: Vec<u16> = (1..=u16::try_from(nodes.len()).unwrap()).collect();
            all.sort_by_key(|id| {
                blake3::hash(&(seed ^ u64::from(*id)).to_le_bytes()).as_bytes()[0]
            });
            all.truncate(size);
            GroupView { desired_replicas: desired, ..group(index, &all) }
        });
        ClusterView { groups: groups.collect(), nodes, leader_zones: Vec::new() }
    })
}

/// Like `any_view`, with up to five leader zones, of which some may have no node.
pub(super) fn any_view_with_leader_zones(
    statuses: impl Strategy<Value = PlacementStatus>,
) -> impl Strategy<Value = ClusterView> {
    let zones = ["a", "b", "c", "d", "e"].map(str::to_owned).to_vec();
    let zones = prop::sample::subsequence(zones, 1..=5).prop_shuffle();
    (any_view(statuses), zones)
        .prop_map(|(view, leader_zones)| ClusterView { leader_zones, ..view })
}

/// Repeatedly plans placement changes and completes them for a random Raft group, until no more
/// changes are needed. Checks that every planned change is safe.
pub(super) fn converge(
    view: &mut ClusterView,
    limits: PlannerLimits,
    mut seed: u64,
) -> Result<(), TestCaseError> {
    for _ in 0..5_000 {
        let steps = plan(view, limits);
        if steps.is_empty() && view.groups.iter().all(|group| group.is_settled) {
            return Ok(());
        }
        for step in &steps {
            check_step(view, step)?;
            view.apply_step(step);
        }
        let moving = view.groups.iter().filter(|group| !group.is_settled).count();
        prop_assert!(moving <= limits.max_moving, "{moving} moving groups exceed the limit");
        for node in &view.nodes {
            let incoming = view.groups.iter().filter(|group| group.joining.contains(&node.id));
            prop_assert!(
                incoming.count() <= limits.max_incoming,
                "too many replicas are moving to node {}",
                node.id
            );
        }
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let unsettled: Vec<_> =
            (0..view.groups.len()).filter(|index| !view.groups[*index].is_settled).collect();
        if !unsettled.is_empty() {
            view.settle(unsettled[(seed >> 33) as usize % unsettled.len()]);
        }
    }
    Err(TestCaseError::fail("planning did not converge"))
}

/// Plans placement changes, without limits on concurrent moves, until no more are needed. Asserts
/// that each plan improves the placement, as measured by `cost`.
fn assert_cost_decreases(view: &mut ClusterView) -> Result<(), TestCaseError> {
    for _ in 0..200 {
        let before = cost(view);
        let steps = plan(view, PlannerLimits::UNLIMITED);
        if steps.is_empty() {
            return Ok(());
        }
        for step in &steps {
            view.apply_step(step);
        }
        let is_two_step_move = view.groups[0].desired_replicas == 1
            && steps.iter().any(|step| {
                matches!(step.reason, MoveReason::BalanceReplicas | MoveReason::SpreadZones)
            });
        prop_assert!(cost(view) < before || is_two_step_move, "{steps:?}");
        for index in 0..view.groups.len() {
            view.settle(index);
        }
    }
    Err(TestCaseError::fail("planning did not converge"))
}

/// Returns the score of the most even way to spread `desired` replicas over availability zones that
/// have `sizes` nodes. The score is the sum of the squared number of replicas in each zone.
pub(super) fn min_zone_skew(sizes: &[usize], desired: usize) -> usize {
    let mut counts = vec![0; sizes.len()];
    for _ in 0..desired {
        let free = (0..sizes.len()).filter(|zone| counts[*zone] < sizes[*zone]);
        if let Some(zone) = free.min_by_key(|zone| counts[*zone]) {
            counts[zone] += 1;
        }
    }
    counts.iter().map(|count| count * count).sum()
}

fn spread(view: &ClusterView, select: impl Fn(&GroupView) -> Vec<NodeId>) -> usize {
    let mut counts: BTreeMap<NodeId, usize> = view.nodes.iter().map(|node| (node.id, 0)).collect();
    for id in view.groups.iter().flat_map(select) {
        *counts.get_mut(&id).unwrap() += 1;
    }
    counts.values().max().unwrap() - counts.values().min().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn planning_converges_and_preserves_invariants(view in any_view(status()), seed: u64) {
        let mut view = view;
        let limits = PlannerLimits { max_balancing: 3, max_moving: 4, ..PlannerLimits::BACKGROUND };
        converge(&mut view, limits, seed)?;
        // Check that the planner has replaced the replicas on lost nodes. A lost replica may remain
        // only if its group lacks a majority of live voters, or if no other node is available.
        let is_free = |node: &&NodeView| node.status == PlacementStatus::Available;
        let available = view.nodes.iter().filter(is_free).count();
        for group in &view.groups {
            let live = group.voters.iter().filter(|id| view.is_live(id)).count();
            let lost = group.target.iter().any(|id| view.status(id) == PlacementStatus::Lost);
            let on_available_nodes = group.target.iter().filter(|id| view.status(id) == PlacementStatus::Available);
            if lost && live * 2 > group.voters.len() {
                prop_assert_eq!(on_available_nodes.count(), available, "a lost replica was not replaced although a node is available");
            }
        }
    }

    #[test]
    fn every_plan_lowers_cost(view in any_view(status())) {
        let mut view = view;
        assert_cost_decreases(&mut view)?;
    }

    #[test]
    fn planning_with_leader_zones_lowers_cost_and_converges(view in any_view_with_leader_zones(status()), seed: u64) {
        assert_cost_decreases(&mut view.clone())?;
        let mut view = view;
        converge(&mut view, PlannerLimits::BACKGROUND, seed)?;
    }

    #[test]
    fn available_nodes_converge_to_even_load(view in any_view(Just(PlacementStatus::Available)), seed: u64) {
        let mut view = view;
        converge(&mut view, PlannerLimits::REBALANCE, seed)?;
        let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
        for node in &view.nodes {
            *sizes.entry(node.zone.as_str()).or_default() += 1;
        }
        let sizes: Vec<_> = sizes.into_values().collect();
        for group in &view.groups {
            let desired = group.desired_replicas.min(view.nodes.len());
            prop_assert_eq!(group.voters.len(), desired);
            let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
            for id in &group.voters {
                *zones.entry(view.zone(id)).or_default() += 1;
            }
            let zone_skew: usize = zones.values().map(|count| count * count).sum();
            prop_assert_eq!(zone_skew, min_zone_skew(&sizes, desired), "{:?}", group);
        }
        // If all availability zones have the same number of nodes, the numbers of replicas and of
        // leaders may differ by at most 1 between nodes.
        if sizes.iter().all(|size| *size == sizes[0]) {
            prop_assert!(spread(&view, |group| group.voters.clone()) <= 1, "{:?}", view.groups);
            prop_assert!(spread(&view, |group| vec![group.target[0]]) <= 1, "{:?}", view.groups);
        }
        prop_assert_eq!(plan(&view, PlannerLimits::UNLIMITED), vec![]);
        prop_assert_eq!(count_remaining_moves(&view), 0);
    }
}

#[test]
fn dead_leaving_nodes_are_evacuated_before_live_ones() {
    let mut view = view(&[""; 7], &[&[1, 2, 3, 4, 5]]);
    for id in [2, 3, 4, 5] {
        view.set_status(id, PlacementStatus::Leaving);
    }
    view.nodes[3].is_live = false;
    view.nodes[4].is_live = false;
    let steps = plan(&view, PlannerLimits::BACKGROUND);
    assert_eq!(ids(&steps[0]), [1, 2, 3, 5, 6]);
    run_to_completion(&mut view);
    assert!(same_nodes(&view.groups[0].voters, &[1, 6, 7].map(NodeId)), "{view:?}");
}
