//! Tests the zones in the cluster status with prepared node reports.

use std::collections::BTreeMap;

use heliograph_cluster_api::admin::{ClusterHealth, ClusterStatus, LinkState};
use heliograph_transport::NodeId;

use super::{
    node_report::NodeObservation,
    report::{GroupReport, NodeReport},
    status::{StatusInputs, build_status},
};
use crate::metadata::{
    group_placement::Placement, member::ClusterMember, settings::ClusterSettings,
    topology::Topology,
};

/// A cluster with one shard, in which node 1 leads both groups and all zones are 30 ms apart.
struct Cluster {
    topology: Topology,
    reports: BTreeMap<NodeId, NodeReport>,
}

fn ids(nodes: &[u16]) -> Vec<NodeId> {
    nodes.iter().copied().map(NodeId).collect()
}

impl Cluster {
    /// Creates a cluster in which every node is a voter of both groups.
    fn new(zones: &[&str]) -> Self {
        let nodes: Vec<_> = (1..).map(NodeId).take(zones.len()).collect();
        let member = |(id, zone): (&NodeId, &&str)| ClusterMember {
            admitted: true,
            ..ClusterMember::initial(*id, String::new(), (*zone).to_owned())
        };
        let report = |(id, own_zone): (&NodeId, &&str)| {
            let group = |group| GroupReport {
                group,
                is_active_leader: *id == NodeId(1),
                voter_sets: vec![nodes.clone()],
                ..GroupReport::default()
            };
            let others = zones.iter().filter(|zone| *zone != own_zone);
            let round_trips_us = others.map(|zone| ((*zone).to_owned(), 30_000)).collect();
            (*id, NodeReport { groups: vec![group(0), group(1)], round_trips_us, ..<_>::default() })
        };
        let replicas = u8::try_from(zones.len()).unwrap();
        let topology = Topology {
            version: 1,
            members: nodes.iter().zip(zones).map(member).collect(),
            metadata: Placement::initial(&nodes),
            shards: vec![Placement::initial(&nodes)],
            settings: ClusterSettings { replicas, ..ClusterSettings::default() },
            features: 0,
            extensions: Default::default(),
        };
        Self { topology, reports: nodes.iter().zip(zones).map(report).collect() }
    }

    fn report(&mut self, node: u16) -> &mut NodeReport {
        self.reports.get_mut(&NodeId(node)).unwrap()
    }

    /// Makes `observer` receive nothing from `peer`, which must be the only node of its zone.
    fn silence(&mut self, observer: u16, peer: u16) {
        let zone = self.topology.member(NodeId(peer)).unwrap().zone.clone();
        self.report(observer).silent_peers.push(NodeId(peer));
        self.report(observer).round_trips_us.remove(&zone);
    }

    fn stop(&mut self, node: u16) {
        self.reports.remove(&NodeId(node));
        for observer in Vec::from_iter(self.reports.keys().copied()) {
            self.silence(observer.0, node);
        }
    }

    fn status(&self) -> ClusterStatus {
        let observe = |(node, report): (&NodeId, &NodeReport)| {
            (*node, NodeObservation { report: Some(report.clone()), silence: None })
        };
        build_status(&StatusInputs {
            cluster_id: [0; 16],
            local_node: NodeId(1),
            topology: &self.topology,
            replicas: self.topology.settings.replicas,
            observations: self.reports.iter().map(observe).collect(),
        })
    }

    /// Checks the result for each zone and a part of the summary, and returns the status.
    #[track_caller]
    fn expect(&self, survival: &[&str], summary: &str) -> ClusterStatus {
        let status = self.status();
        let actual = status.zones.iter().map(|zone| zone.survives_loss.to_string());
        assert_eq!(actual.collect::<Vec<_>>(), survival, "{:?}", status.zone_summary);
        let actual = status.zone_summary.as_deref().unwrap();
        assert!(actual.contains(summary), "{actual}");
        status
    }
}

fn links(status: &ClusterStatus) -> Vec<(LinkState, Option<u64>)> {
    status.zone_links.iter().map(|link| (link.state, link.round_trip_us)).collect()
}

const CONNECTED: (LinkState, Option<u64>) = (LinkState::Connected, Some(30_000));
const UNREACHABLE: (LinkState, Option<u64>) = (LinkState::Unreachable, None);

#[test]
fn cluster_without_zones_reports_none() {
    let status = Cluster::new(&["", "", ""]).status();
    assert_eq!((status.zones, status.zone_links, status.zone_summary), (vec![], vec![], None));
}

#[test]
fn three_zones_survive_any_loss_and_show_their_leaders() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.topology.extensions.desired.leader_zones = Some(vec!["c".into(), "a".into()]);
    let status = cluster.expect(&["yes"; 3], "would survive the loss of any one zone.");
    let leaders = status.zones.iter().map(|zone| (zone.leader_count, zone.leader_preference));
    assert_eq!(leaders.collect::<Vec<_>>(), [(2, Some(2)), (0, None), (0, Some(1))]);
    assert_eq!(links(&status), [CONNECTED; 3]);
}

#[test]
fn layout_that_cannot_survive_is_explained_but_healthy() {
    let check = |zones: &[&str], survival: &[&str], summary: &str| {
        let status = Cluster::new(zones).expect(survival, summary);
        assert_eq!(status.health, ClusterHealth::Healthy, "{zones:?}");
    };
    check(&["a", "a", "a"], &["no"], "loss of zone a. All nodes are in one zone.");
    check(&["a", "b", "a"], &["no", "yes"], "loss of zone a. Two zones are not enough");
    check(&["a", "b", "a", "b"], &["no", "no"], "Add a node in a third zone");
    check(&["a", "b", ""], &["unknown", "unknown"], "Set the zone of node 3 ");
    check(&["a", "a", ""], &["no"], "Set the zone of node 3 ");
    check(&["a", "a", "a", "b", "c"], &["no", "yes", "yes"], "voters of metadata, shard 0.");
}

#[test]
fn single_replica_is_lost_with_its_zone() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.topology.settings.replicas = 1;
    cluster.report(1).groups[1].voter_sets = vec![ids(&[1])];
    cluster.expect(&["no", "yes", "yes"], "Set `replicas = 3`");
}

#[test]
fn zone_of_node_that_has_not_joined_does_not_count() {
    let mut cluster = Cluster::new(&["a", "b", "a"]);
    cluster.topology.members.push(ClusterMember::invited(
        NodeId(4),
        String::new(),
        "c".into(),
        None,
    ));
    let status = cluster.expect(&["no", "yes"], "Two zones are not enough");
    assert_eq!(status.health, ClusterHealth::Healthy);
}

#[test]
fn five_replicas_survive_only_while_enough_others_are_healthy() {
    let mut cluster = Cluster::new(&["a", "b", "c", "a", "b"]);
    cluster.expect(&["yes"; 3], "any one zone");
    cluster.report(5).corrupt_groups = vec![1];
    let status = cluster.expect(&["no", "yes", "yes"], "replicas on node 5 are unhealthy");
    assert_eq!(status.zones[0].groups_at_risk, 1);
}

#[test]
fn raft_membership_overrides_placement_in_every_group() {
    for group in [0, 1] {
        let mut cluster = Cluster::new(&["a", "b", "c", "a"]);
        cluster.topology.metadata = Placement::initial(&ids(&[1, 2, 3]));
        cluster.topology.shards[0] = cluster.topology.metadata.clone();
        for replica in &mut cluster.report(1).groups {
            replica.voter_sets = vec![ids(&[1, 2, 3])];
        }
        cluster.expect(&["yes"; 3], "any one zone");
        // During joint consensus, the new voters need a majority too.
        cluster.report(1).groups[group].voter_sets.push(ids(&[1, 2, 4]));
        cluster.expect(&["no", "yes", "yes"], "One zone holds at least half of the voters");
        // The placement does not list node 4, but its health counts.
        cluster.report(4).disk_failed = true;
        cluster.expect(&["no", "no", "yes"], "replicas on node 4 are unhealthy");
    }
}

#[test]
fn lost_zone_leaves_no_other_zone_to_lose() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.stop(3);
    let summary = "would not survive the loss of zone a or b. At present, zone c is unreachable.";
    let status = cluster.expect(&["no", "no", "yes"], summary);
    assert_eq!(links(&status), [CONNECTED, UNREACHABLE, UNREACHABLE]);
    assert_eq!(status.reasons[0], "zone c is unreachable");
}

#[test]
fn cut_link_has_no_round_trip_time_and_makes_third_zone_essential() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    // Node 2 still receives packets, and reports its last measurement.
    cluster.silence(1, 2);
    let status = cluster.expect(&["yes", "yes", "no"], "zones a and b cannot reach each other");
    assert_eq!(links(&status), [UNREACHABLE, CONNECTED, CONNECTED]);
    assert_eq!(status.reasons[0], "zones a and b cannot reach each other");

    // Node 1 gets no report from node 2, but learns from node 3 that node 2 is running.
    cluster.reports.remove(&NodeId(2));
    let status = cluster.expect(&["unknown", "yes", "no"], "zones a and b cannot reach each other");
    assert_eq!(links(&status), [UNREACHABLE, CONNECTED, CONNECTED]);
}

#[test]
fn isolated_node_does_not_judge_other_zones() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    cluster.stop(2);
    cluster.stop(3);
    let status = cluster.expect(&["unknown", "no", "no"], "Check the status in another zone.");
    assert_eq!(links(&status), [UNREACHABLE, UNREACHABLE, (LinkState::Unknown, None)]);
}
