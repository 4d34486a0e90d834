//! Initial replica placement for a new cluster.

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    entry_points::run_to_completion,
    view::{ClusterView, GroupView, NodeView, PlacementStatus},
};

/// Returns the replica nodes of each shard, with the preferred leader first.
///
/// `nodes` lists each node with its zone. Shards get fewer than `replicas` replicas if there are
/// not enough nodes. Replicas, leaders and failover successors are spread as evenly as the zones
/// and the `leader_zones` allow.
pub fn initial_placement(
    nodes: &[(NodeId, String)],
    shards: u16,
    replicas: u8,
    leader_zones: &[String],
) -> Vec<Vec<NodeId>> {
    let draft = round_robin(&interleave_zones(nodes), usize::from(shards), usize::from(replicas));
    let available_node = |(id, zone): &(NodeId, String)| NodeView {
        id: *id,
        zone: zone.clone(),
        status: PlacementStatus::Available,
        is_live: true,
    };
    let shard = |(index, target): (u32, Vec<NodeId>)| GroupView {
        group: GroupId(index),
        desired_replicas: usize::from(replicas),
        weight: 1,
        voters: target.clone(),
        target,
        joining: Vec::new(),
        is_settled: true,
    };
    let mut view = ClusterView {
        nodes: nodes.iter().map(available_node).collect(),
        groups: (0..).zip(draft).map(shard).collect(),
        leader_zones: leader_zones.to_vec(),
    };
    // Assigning replicas round-robin gives an uneven result if the availability zones differ in
    // size, and ignores the leader zones. Run the placement planner to correct that.
    run_to_completion(&mut view);
    view.groups.into_iter().map(|group| group.target).collect()
}

/// Orders the nodes so that the first node of every zone comes first, then the second of every
/// zone, and so on.
fn interleave_zones(nodes: &[(NodeId, String)]) -> Vec<NodeId> {
    let mut ranked: Vec<(usize, usize, NodeId)> = Vec::with_capacity(nodes.len());
    for (index, (id, zone)) in nodes.iter().enumerate() {
        let rank = nodes[..index].iter().filter(|(_, other)| other == zone).count();
        let first = nodes.iter().position(|(_, other)| other == zone).unwrap_or(index);
        ranked.push((rank, first, *id));
    }
    ranked.sort_unstable();
    ranked.into_iter().map(|(_, _, id)| id).collect()
}

/// Assigns the replicas of each shard to nodes in round-robin order. The result is optimal in a
/// cluster without availability zones. With zones, it is a good starting point for the placement
/// planner.
fn round_robin(nodes: &[NodeId], shards: usize, replicas: usize) -> Vec<Vec<NodeId>> {
    let count = nodes.len();
    let replica_count = replicas.min(count);
    (0..shards)
        .map(|shard| {
            let leader = shard % count;
            // The shards take their leaders from the node list in turn. After each full pass
            // through the list, shift the choice of followers by one node. Shards with the same
            // leader then have different followers, so if that leader fails, its shards get new
            // leaders on different nodes.
            let shift = (shard / count) % (count - 1).max(1);
            let follower = |rank: usize| {
                let step = 1 + (rank + shift) % (count - 1).max(1);
                nodes[(leader + step) % count]
            };
            let followers = (0..replica_count.saturating_sub(1)).map(follower);
            std::iter::once(nodes[leader]).chain(followers).collect()
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn without_zones(ids: &[NodeId]) -> Vec<(NodeId, String)> {
        ids.iter().map(|id| (*id, String::new())).collect()
    }

    fn in_zones(zones: &[&str]) -> Vec<(NodeId, String)> {
        (1..).map(NodeId).zip(zones.iter().map(|zone| (*zone).to_owned())).collect()
    }

    proptest! {
        #[test]
        fn replicas_are_distinct_and_evenly_spread(
            nodes in 1_u16..12,
            shards in 1_u16..257,
            replicas in prop_oneof![Just(1_u8), Just(3), Just(5)],
        ) {
            let ids: Vec<_> = (1..=nodes).map(NodeId).collect();
            let map = initial_placement(&without_zones(&ids), shards, replicas, &[]);
            let mut leaders = BTreeMap::new();
            let mut replica_count = BTreeMap::new();
            for shard in &map {
                prop_assert_eq!(shard.len(), usize::from(replicas).min(ids.len()));
                let distinct: BTreeSet<_> = shard.iter().collect();
                prop_assert_eq!(distinct.len(), shard.len());
                *leaders.entry(shard[0]).or_insert(0_i32) += 1;
                for node in shard {
                    *replica_count.entry(*node).or_insert(0_i32) += 1;
                }
            }
            let spread = |counts: &BTreeMap<NodeId, i32>| {
                let count_of = |id: &NodeId| counts.get(id).copied().unwrap_or(0);
                let all: Vec<_> = ids.iter().map(count_of).collect();
                all.iter().max().unwrap() - all.iter().min().unwrap()
            };
            prop_assert!(spread(&leaders) <= 1, "leaders {:?}", leaders);
            prop_assert!(spread(&replica_count) <= 1, "replicas {:?}", replica_count);
        }
    }

    #[test]
    fn failover_spreads_leaderships_over_remaining_nodes() {
        let ids = [NodeId(1), NodeId(2), NodeId(3)];
        let map = initial_placement(&without_zones(&ids), 12, 3, &[]);
        let successors: Vec<_> =
            map.iter().filter(|shard| shard[0] == NodeId(1)).map(|shard| shard[1].0).collect();
        assert_eq!(successors, [2, 3, 2, 3]);
    }

    #[test]
    fn every_shard_spans_all_three_zones() {
        let nodes = in_zones(&["a", "a", "a", "b", "b", "c"]);
        for replicas in initial_placement(&nodes, 32, 3, &[]) {
            let zone = |id: &NodeId| nodes.iter().find(|(node, _)| node == id).unwrap().1.clone();
            let zones: BTreeSet<_> = replicas.iter().map(zone).collect();
            assert_eq!(zones.len(), 3, "{replicas:?}");
        }
    }
}
