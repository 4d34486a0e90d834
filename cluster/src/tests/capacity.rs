//! Models the control plane of very large clusters: metadata size, heartbeat size and failover.
//!
//! These tests print their figures, and fail if a figure exceeds its limit. Run them with
//! `cargo test -p heliograph-cluster --lib capacity -- --nocapture`.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_storage::{GroupId, MemoryRows, RowsRead};
use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    metadata::{
        MetadataCommand, MetadataOutcome, MetadataStateMachine, group_placement::Placement,
        member::ClusterMember, settings::ClusterSettings, topology::Topology,
    },
    model::ShardId,
    placement::{
        ClusterView, GroupView, NodeView, PlacementStatus, PlannerLimits, initial_placement, plan,
    },
    replication::membership::failure_detector::FailureDetector,
    rpc::heartbeat::{Heartbeat, HeartbeatInfo, PeerStatus},
};

const ZONES: u16 = 5;
const REPLICAS: u8 = 3;
/// Number of metadata voters in the model. All other nodes are learners.
const METADATA_VOTERS: u16 = 3;

fn nodes(count: u16) -> Vec<(NodeId, String)> {
    (1..=count).map(|id| (NodeId(id), format!("zone-{}", id % ZONES))).collect()
}

/// Builds a topology with addresses as long as typical Kubernetes host names.
fn build_topology(count: u16, shards: u16) -> Topology {
    let nodes = nodes(count);
    let member = |(id, zone): &(NodeId, String)| ClusterMember {
        admitted: true,
        storage_id: Some([7; 16]),
        ..ClusterMember::initial(
            *id,
            format!("heliograph-{}.heliograph-peers.relay.svc.cluster.local:7400", id.0),
            zone.clone(),
        )
    };
    let mut metadata =
        Placement::initial(&(1..=METADATA_VOTERS.min(count)).map(NodeId).collect::<Vec<_>>());
    for id in METADATA_VOTERS + 1..=count {
        metadata.add_learner(NodeId(id));
    }
    let shards = initial_placement(&nodes, shards, REPLICAS, &[]);
    Topology {
        version: 1,
        members: nodes.iter().map(member).collect(),
        metadata,
        shards: shards.iter().map(|target| Placement::initial(target)).collect(),
        settings: ClusterSettings::default(),
        features: 0,
        extensions: Default::default(),
    }
}

fn stored_bytes(rows: &MemoryRows) -> usize {
    let rows = rows.scan(b"\xFF", &[0xff; 16], usize::MAX).unwrap();
    rows.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[test]
fn topology_size_matches_capacity_model() {
    // Each test case holds a number of nodes, a number of shards, and the maximum size in bytes of
    // the stored metadata. The cluster's secrets take about 400 of these bytes.
    let sizes = [
        (3, 16, 1_400),
        (10, 64, 3_900),
        (100, 256, 20_000),
        (100, 4096, 125_000),
        (1000, 4096, 320_000),
    ];
    for (count, shards, max_bytes) in sizes {
        let mut rows = MemoryRows::default();
        let mut machine = MetadataStateMachine::default();
        let bootstrap = MetadataCommand::Bootstrap(Box::new(build_topology(count, shards)));
        assert_eq!(machine.apply(&mut rows, bootstrap), MetadataOutcome::Done);
        let bytes = stored_bytes(&rows);
        // Measure the log entry for moving one shard's replicas. The entry is small, although every
        // node rewrites the whole topology when applying it.
        let topology = machine.topology().unwrap();
        let target: Vec<_> = topology.shards[0].target_nodes();
        let expected_version = topology.shards[0].version;
        let set_target = MetadataCommand::SetTarget {
            group: GroupId(1),
            target: target.into_iter().rev().collect(),
            expected_version,
        };
        let entry_bytes = set_target.encode().len();
        assert_eq!(machine.apply(&mut rows, set_target), MetadataOutcome::Done);
        println!(
            "{count} nodes, {shards} shards: metadata {bytes} bytes ({:.1} per shard, {:.1} per \
             node), log entry {entry_bytes} bytes",
            bytes as f64 / f64::from(shards),
            bytes as f64 / f64::from(count),
        );
        assert!(bytes <= max_bytes, "metadata takes {bytes} bytes, expected at most {max_bytes}");
        assert!(entry_bytes < 100, "log entry takes {entry_bytes} bytes, expected fewer than 100");
    }
}

fn heartbeat(led_shards: u16, suspects: BTreeSet<NodeId>) -> Heartbeat {
    Heartbeat {
        wall_ms: 1_800_000_000_000,
        led_shards: (0..led_shards).map(|shard| (ShardId(shard * 16), 123)).collect(),
        suspects,
        info: HeartbeatInfo {
            boot_id: u64::MAX,
            uptime_ms: 1_000_000_000,
            status: PeerStatus::Ready,
            client_url: Some("wss://heliograph-123.relay.example.net/ws".to_owned()),
        },
        metadata_version: 1_000_000,
        secrets_version: 2,
        reach: 999,
        lagging: [NodeId(1)].into(),
    }
}

#[test]
fn heartbeat_size_matches_capacity_model() {
    for (count, shards, max_bytes) in
        [(3_u16, 16_u16, 130), (10, 64, 130), (100, 4096, 300), (1000, 4096, 130)]
    {
        let bytes = heartbeat(shards.div_ceil(count), BTreeSet::new()).encode().len();
        // A node sends two heartbeats per second to each peer and receives as many.
        let heartbeats = 2 * (count - 1);
        let bandwidth = usize::from(heartbeats) * bytes;
        println!(
            "{count} nodes, {shards} shards: {heartbeats} heartbeats/s each way of {bytes} \
             bytes, {bandwidth} bytes/s"
        );
        assert!(bytes <= max_bytes, "heartbeat takes {bytes} bytes, expected at most {max_bytes}");
    }
}

/// Creates failure detectors for `count` nodes that have all exchanged heartbeats.
fn connected_detectors(count: u16, now: Instant) -> BTreeMap<NodeId, FailureDetector> {
    let ids: Vec<NodeId> = (1..=count).map(NodeId).collect();
    let mut detectors = BTreeMap::new();
    for id in &ids {
        let mut detector = FailureDetector::default();
        for peer in ids.iter().filter(|peer| *peer != id) {
            assert!(detector.on_heartbeat(*peer, BTreeSet::new(), now).is_empty());
        }
        detectors.insert(*id, detector);
    }
    detectors
}

/// The effects of a simulated node failure. The simulation assumes that the first live voter of
/// each affected group starts the election.
struct FailoverStats {
    leaderless: usize,
    without_quorum: usize,
    max_elections: usize,
    mean_elections: f64,
    heartbeats: usize,
}

fn simulate_failure(view: &ClusterView, dead: &BTreeSet<NodeId>) -> FailoverStats {
    let now = Instant::now();
    let mut detectors = connected_detectors(view.nodes.len() as u16, now);
    detectors.retain(|id, _| !dead.contains(id));
    let survivors: Vec<NodeId> = detectors.keys().copied().collect();
    // Each time a node detects the closed connection of a failed node, it sends an extra heartbeat
    // to all peers. Only its last heartbeat needs to be delivered here, because that one lists all
    // failed nodes.
    let mut sent = 0;
    let mut heartbeats = BTreeMap::new();
    for (id, detector) in &mut detectors {
        for lost in dead {
            if !detector.on_tripwire_broken(*lost, now).suspected.is_empty() {
                sent += survivors.len() - 1;
                heartbeats.insert(*id, detector.suspects());
            }
        }
    }
    let mut declared_dead: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (from, suspects) in heartbeats {
        for (id, detector) in detectors.iter_mut().filter(|(id, _)| **id != from) {
            let changes = detector.on_heartbeat(from, suspects.clone(), now);
            declared_dead.entry(*id).or_default().extend(changes.dead);
        }
    }
    assert!(
        declared_dead.values().all(|observed| observed == dead),
        "every survivor must declare exactly the failed nodes dead"
    );
    let (mut leaderless, mut without_quorum) = (0, 0);
    let mut elections: BTreeMap<NodeId, usize> = BTreeMap::new();
    for group in view.groups.iter().filter(|group| dead.contains(&group.target[0])) {
        leaderless += 1;
        let live: Vec<_> = group.target.iter().filter(|id| !dead.contains(id)).collect();
        if live.len() * 2 <= group.voters.len() {
            without_quorum += 1;
        } else {
            *elections.entry(*live[0]).or_default() += 1;
        }
    }
    let total_elections: usize = elections.values().sum();
    FailoverStats {
        leaderless,
        without_quorum,
        max_elections: elections.values().copied().max().unwrap_or(0),
        mean_elections: total_elections as f64 / survivors.len() as f64,
        heartbeats: sent,
    }
}

fn large_cluster() -> ClusterView {
    let nodes = nodes(100);
    let groups =
        (0..).zip(initial_placement(&nodes, 4096, REPLICAS, &[])).map(|(index, target)| {
            GroupView {
                group: GroupId(index),
                desired_replicas: usize::from(REPLICAS),
                weight: 1,
                voters: target.clone(),
                target,
                joining: Vec::new(),
                is_settled: true,
            }
        });
    let available_node =
        |(id, zone)| NodeView { id, zone, status: PlacementStatus::Available, is_live: true };
    ClusterView {
        groups: groups.collect(),
        nodes: nodes.into_iter().map(available_node).collect(),
        leader_zones: Vec::new(),
    }
}

/// Plans repairs until none are left. Returns the number of rounds and the number of moves.
fn simulate_repair(mut view: ClusterView, dead: &BTreeSet<NodeId>) -> (usize, usize) {
    for node in view.nodes.iter_mut().filter(|node| dead.contains(&node.id)) {
        node.is_live = false;
        node.status = PlacementStatus::Lost;
    }
    let mut moves = 0;
    for round in 0..4000 {
        let steps = plan(&view, PlannerLimits::REPAIRS_ONLY);
        if steps.is_empty() {
            return (round, moves);
        }
        moves += steps.len();
        for step in steps {
            // Assume that each replica move completes within one round. In a real cluster, a move
            // takes the group's size divided by the copy rate.
            let group = &mut view.groups[step.group.0 as usize];
            group.voters.clone_from(&step.target);
            group.target = step.target;
        }
    }
    panic!("repairs did not converge");
}

#[test]
#[ignore = "takes a minute or more: .ci/night runs it"]
fn nightly_failover_of_100_node_cluster_matches_capacity_model() {
    let view = large_cluster();
    let zone: BTreeSet<NodeId> = (1..=100).map(NodeId).filter(|id| id.0 % ZONES == 0).collect();
    let one_node = BTreeSet::from([NodeId(42)]);
    let five_nodes = BTreeSet::from([7, 23, 49, 64, 86].map(NodeId));
    for (label, dead) in
        [("one node", one_node), ("five nodes", five_nodes), ("a zone of 20", zone.clone())]
    {
        let stats = simulate_failure(&view, &dead);
        let (rounds, moves) = simulate_repair(large_cluster(), &dead);
        println!(
            "{label}: {} groups lose their leader, {} of them their quorum; elections per \
             survivor: {} at most, {:.1} on average; {} extra heartbeats; {moves} moves in \
             {rounds} rounds",
            stats.leaderless,
            stats.without_quorum,
            stats.max_elections,
            stats.mean_elections,
            stats.heartbeats,
        );
        // Check that the failure and the resulting elections are spread evenly over the nodes, as
        // the leaders are.
        let share = 4096.0 / 100.0 * dead.len() as f64;
        assert!((stats.leaderless as f64 - share).abs() <= 0.05 * share + 1.0, "{label}");
        assert!(stats.max_elections as f64 <= 4.0 * stats.mean_elections + 10.0, "{label}");
        let is_zone = dead == zone;
        assert!(
            !is_zone || stats.without_quorum == 0,
            "losing one zone must not cost any group its quorum"
        );
        assert!(
            moves >= 3 * stats.leaderless * 9 / 10,
            "every lost replica must be replaced: {label}"
        );
    }
}

#[test]
fn measure_heartbeat_cost_with_1000_nodes() {
    let now = Instant::now();
    let mut detector = FailureDetector::default();
    for peer in 2..=1000 {
        assert!(detector.on_heartbeat(NodeId(peer), BTreeSet::new(), now).is_empty());
    }
    let started = Instant::now();
    for peer in 2..=1000 {
        detector.on_heartbeat(NodeId(peer), BTreeSet::new(), now);
    }
    // The time is printed but not asserted, because it depends on machine load.
    println!("1,000 nodes: processing one heartbeat takes {:?}", started.elapsed() / 999);
}
