use std::{collections::BTreeMap, time::Duration};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    entry_points::{plan, run_to_completion},
    observe::{NodeLiveness, observe},
    planner_tests::{ids, view},
    view::{
        ClusterView, MoveReason,
        PlacementStatus::{self, Available, Awaited, Cordoned, Leaving, Lost},
        PlacementStep, PlannerLimits,
    },
    zone_outages::ZoneOutages,
};
use crate::metadata::{
    group_placement::Placement,
    member::{ClusterMember, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};

const SIX_NODES: [&str; 6] = ["a", "b", "c", "a", "b", "c"];
/// Minutes after which a single node is lost.
const NODE_WAIT: u64 = 10;
/// Minutes after which the nodes of a zone are lost.
const ZONE_WAIT: u64 = 100;

fn minutes(count: u64) -> Duration {
    Duration::from_secs(count * 60)
}

/// A metadata leader that observes a cluster once per minute. Every node has a replica.
struct Observer {
    topology: Topology,
    outages: ZoneOutages,
    /// The minute at which each silent node went down.
    down_since: BTreeMap<u16, u64>,
    now: u64,
}

impl Observer {
    fn new(zones: &[&str]) -> Self {
        let member = |(id, zone): (u16, &&str)| ClusterMember {
            admitted: true,
            ..ClusterMember::initial(NodeId(id), format!("n{id}:1"), (*zone).to_owned())
        };
        let members = Vec::from_iter((1..).zip(zones).map(member));
        let topology = Topology {
            version: 1,
            metadata: Placement::initial(&Vec::from_iter(members.iter().map(|it| it.id))),
            members,
            shards: Vec::new(),
            settings: ClusterSettings { replicas: 3, ..ClusterSettings::default() },
            features: 0,
            extensions: Default::default(),
        };
        let outages = ZoneOutages::new(minutes(NODE_WAIT), minutes(ZONE_WAIT));
        Self { topology, outages, down_since: BTreeMap::new(), now: 0 }
    }

    fn stop(&mut self, nodes: &[u16]) {
        self.down_since.extend(nodes.iter().map(|node| (*node, self.now)));
    }

    fn liveness(&self) -> BTreeMap<NodeId, NodeLiveness> {
        let liveness = |member: &ClusterMember| {
            let since = self.down_since.get(&member.id.0);
            let silent_for = minutes(since.map_or(0, |since| self.now - since));
            (member.id, NodeLiveness { silent_for, is_live: since.is_none() })
        };
        self.topology.members.iter().map(liveness).collect()
    }

    /// Lets `count` minutes pass, and returns the status of `node`.
    fn status_after(&mut self, count: u64, node: u16) -> PlacementStatus {
        for _ in 0..count {
            self.now += 1;
            let liveness = self.liveness();
            self.outages.update(&self.topology, &liveness, minutes(self.now));
        }
        let is_awaited = |node: NodeId| self.outages.waits().contains_key(&node);
        let view = observe(&self.topology, &self.liveness(), minutes(NODE_WAIT), 3, is_awaited);
        view.nodes[usize::from(node) - 1].status
    }
}

#[test]
fn nodes_of_a_zone_are_lost_after_the_long_wait_if_no_peer_hears_them() {
    let mut observer = Observer::new(&SIX_NODES);
    observer.stop(&[3, 6]);
    assert_eq!(observer.status_after(NODE_WAIT - 1, 3), Cordoned);
    assert_eq!(observer.status_after(1, 3), Awaited);
    assert_eq!(observer.outages.waits()[&NodeId(3)], minutes(ZONE_WAIT - NODE_WAIT));
    assert_eq!(observer.status_after(ZONE_WAIT - NODE_WAIT, 3), Awaited);
    assert_eq!(observer.outages.waits()[&NodeId(3)], Duration::ZERO);
    observer.outages.record_peer_check(NodeId(3), false, minutes(ZONE_WAIT));
    observer.outages.record_peer_check(NodeId(6), true, minutes(ZONE_WAIT));
    assert_eq!((observer.status_after(1, 3), observer.status_after(0, 6)), (Lost, Awaited));
    assert_eq!(observer.outages.waits()[&NodeId(6)], minutes(ZONE_WAIT - 1));

    // The next outage gets the full wait again.
    observer.down_since.clear();
    assert_eq!(observer.status_after(1, 3), Available);
    observer.stop(&[3, 6]);
    assert_eq!(observer.status_after(NODE_WAIT, 3), Awaited);
}

#[test]
fn nodes_of_a_zone_may_fail_and_return_one_by_one() {
    let mut observer = Observer::new(&SIX_NODES);
    observer.stop(&[3]);
    assert_eq!(observer.status_after(NODE_WAIT, 3), Lost);
    observer.stop(&[6]);
    assert_eq!(observer.status_after(1, 3), Awaited);
    assert_eq!(observer.status_after(30, 6), Awaited);
    observer.down_since.remove(&3);
    assert_eq!(observer.status_after(NODE_WAIT - 1, 6), Awaited);
    assert_eq!(observer.outages.waits()[&NodeId(6)], minutes(1));
    assert_eq!(observer.status_after(1, 6), Lost);
}

#[test]
fn single_node_is_awaited_only_if_its_zone_is_needed_for_the_spread() {
    for (zones, expected) in [
        (&["a", "b", "c", "a", "b"][..], Awaited),
        (&["a", "b", "c", "d"], Lost),
        (&["a", "b", "", "a"], Lost),
        (&[""; 4], Lost),
    ] {
        let mut observer = Observer::new(zones);
        observer.stop(&[3]);
        assert_eq!(observer.status_after(NODE_WAIT, 3), expected, "{zones:?}");
    }
}

#[test]
fn outage_delays_neither_other_failures_nor_a_removal() {
    let mut observer = Observer::new(&SIX_NODES);
    observer.stop(&[1, 3, 6]);
    assert_eq!(observer.status_after(NODE_WAIT, 1), Lost);
    observer.topology.members[2].state = MemberState::Leaving;
    assert_eq!(observer.status_after(1, 3), Leaving);
    assert_eq!(Vec::from_iter(observer.outages.waits().keys()), [&NodeId(6)]);
}

/// Returns six nodes with one group, while zone c is down.
fn during_outage(target: &[u16], desired_replicas: usize) -> ClusterView {
    let mut view = view(&SIX_NODES, &[target]);
    view.groups[0].desired_replicas = desired_replicas;
    view.set_status(3, Awaited);
    view.set_status(6, Awaited);
    view
}

fn final_zones(view: &mut ClusterView) -> String {
    run_to_completion(view);
    let mut zones = Vec::from_iter(view.groups[0].target.iter().map(|id| view.zone(id)));
    zones.sort_unstable();
    zones.concat()
}

#[test]
fn changes_during_an_outage_keep_the_spread() {
    assert_eq!(plan(&during_outage(&[1, 2, 3], 3), PlannerLimits::UNLIMITED), []);
    assert_eq!(final_zones(&mut during_outage(&[1, 2, 3], 5)), "aabbc");
    assert_eq!(final_zones(&mut during_outage(&[1, 2, 3, 4, 5], 3)), "abc");
    assert_eq!(final_zones(&mut during_outage(&[1, 2, 3, 4, 6], 3)), "abc");
    assert_ne!(final_zones(&mut during_outage(&[1, 3, 4], 1)), "c");
    let mut view = during_outage(&[1, 2, 3], 3);
    view.set_status(1, Leaving);
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [2, 3, 4]);
}

#[test]
fn second_failure_during_an_outage_is_repaired_in_its_own_zone() {
    let mut view = view(&["a", "b", "c", "a", "b", "a", "b"], &[&[1, 2, 3, 4, 5]]);
    view.groups[0].desired_replicas = 5;
    view.set_status(3, Awaited);
    view.set_status(2, Lost);
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [1, 3, 4, 5, 7]);
}

#[test]
fn move_into_a_zone_that_stays_down_is_canceled() {
    let mut view = during_outage(&[1, 2, 3], 3);
    let target = [1, 2, 6].map(NodeId).to_vec();
    view.apply_step(&PlacementStep { group: GroupId(1), target, reason: MoveReason::Replace });
    let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
    assert_eq!(ids(&steps[0]), [1, 2, 3]);
    view.apply_step(&steps[0]);
    view.settle(0);
    assert_eq!(plan(&view, PlannerLimits::UNLIMITED), []);
}

#[test]
fn discarded_replica_in_a_zone_that_stays_down_is_replaced() {
    let mut view = during_outage(&[1, 2, 3], 3);
    (view.groups[0].joining, view.groups[0].is_settled) = (vec![NodeId(3)], false);
    assert_eq!(ids(&plan(&view, PlannerLimits::REPAIRS_ONLY)[0]), [1, 2, 4]);
}

#[test]
fn spread_and_leaders_are_restored_when_a_lost_zone_returns() {
    let mut view = view(&SIX_NODES, &[&[3, 1, 2], &[6, 4, 5]]);
    view.leader_zones = vec!["c".to_owned()];
    for (status, has_spread) in [(Lost, false), (Available, true)] {
        view.set_status(3, status);
        view.set_status(6, status);
        assert_eq!(final_zones(&mut view) == "abc", has_spread);
        assert!(view.groups.iter().all(|it| (view.zone(&it.target[0]) == "c") == has_spread));
    }
}
