//! Builds the planner's input from the topology and the liveness of nodes.

use std::{collections::BTreeMap, time::Duration};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::view::{ClusterView, GroupView, NodeView, PlacementStatus};
use crate::metadata::{
    group_ids::{METADATA_GROUP, group_of},
    group_placement::Placement,
    member::{ClusterMember, MemberState},
    topology::Topology,
};

/// Number of metadata voters if the cluster has enough nodes.
///
/// Joins and replica moves depend on this group, so it should tolerate two failures. It writes
/// rarely, so five voters cost little.
const METADATA_VOTERS: usize = 5;
/// Number of metadata voters in clusters with fewer than five usable nodes. Four voters tolerate no
/// more failures than three.
const SMALL_CLUSTER_METADATA_VOTERS: usize = 3;

/// A node's liveness according to the failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeLiveness {
    /// Time since the node's last heartbeat.
    pub silent_for: Duration,
    /// Whether the node sends heartbeats and is not suspected.
    pub is_live: bool,
}

impl NodeLiveness {
    /// Returns `true` if the node has been down for at least `timeout`.
    pub fn is_overdue(&self, timeout: Duration) -> bool {
        !self.is_live && self.silent_for >= timeout
    }
}

/// Builds the planner's view of the cluster. `is_awaited` returns `true` for a silent node that
/// keeps its replicas because of an outage of its zone.
pub fn observe(
    topology: &Topology,
    liveness: &BTreeMap<NodeId, NodeLiveness>,
    replace_after: Duration,
    replicas: u8,
    is_awaited: impl Fn(NodeId) -> bool,
) -> ClusterView {
    let node = |member: &ClusterMember| {
        // Hide an invited node from the planner, so that it gets no replicas. The node has not
        // joined yet, and may never join.
        if member.state == MemberState::Invited {
            return None;
        }
        let liveness = liveness.get(&member.id)?;
        let status = match placement_status(member, liveness, replace_after) {
            PlacementStatus::Lost if is_awaited(member.id) => PlacementStatus::Awaited,
            status => status,
        };
        Some(NodeView {
            id: member.id,
            zone: member.zone.clone(),
            status,
            is_live: liveness.is_live,
        })
    };
    let nodes: Vec<NodeView> = topology.members.iter().filter_map(node).collect();
    let usable = nodes.iter().filter(|node| node.status.is_usable());
    let staying = nodes.iter().filter(|node| node.status != PlacementStatus::Leaving).count();
    let voters = match voter_hosts(usable) {
        METADATA_VOTERS.. => METADATA_VOTERS,
        // Give the metadata group fewer voters if too few nodes will stay in the cluster.
        // Otherwise, a leaving node could not be removed, because the metadata group would still
        // need it as a voter.
        _ => SMALL_CLUSTER_METADATA_VOTERS.min(staying.max(usize::from(replicas))),
    };
    let metadata = group(METADATA_GROUP, &topology.metadata, voters, 0);
    let shards = topology
        .shards()
        .zip(&topology.shards)
        .map(|(shard, placement)| group(group_of(shard), placement, usize::from(replicas), 1));
    let groups = std::iter::once(metadata).chain(shards).collect();
    ClusterView { nodes, groups, leader_zones: topology.leader_zones().to_vec() }
}

/// Returns how many of `nodes` may be metadata voters. With three or more zones, no zone may hold a
/// majority of five voters, because three voters would survive the loss of that zone.
fn voter_hosts<'a>(nodes: impl Iterator<Item = &'a NodeView>) -> usize {
    let mut zones = BTreeMap::<&str, usize>::new();
    nodes.for_each(|node| *zones.entry(&node.zone).or_default() += 1);
    let has_spread = zones.len() >= SMALL_CLUSTER_METADATA_VOTERS;
    let max_per_zone = if has_spread { METADATA_VOTERS / 2 } else { METADATA_VOTERS };
    zones.values().map(|count| max_per_zone.min(*count)).sum()
}

fn placement_status(
    member: &ClusterMember,
    liveness: &NodeLiveness,
    replace_after: Duration,
) -> PlacementStatus {
    if member.state == MemberState::Leaving {
        return PlacementStatus::Leaving;
    }
    if liveness.is_overdue(replace_after) {
        return PlacementStatus::Lost;
    }
    match liveness.is_live && member.can_host_replicas() {
        true => PlacementStatus::Available,
        false => PlacementStatus::Cordoned,
    }
}

fn group(
    group: GroupId,
    placement: &Placement,
    desired_replicas: usize,
    weight: usize,
) -> GroupView {
    let joining = placement.target.iter().filter(|replica| !placement.voters.contains(replica));
    GroupView {
        group,
        desired_replicas,
        weight,
        target: placement.target_nodes(),
        voters: placement.voters.iter().map(|replica| replica.node).collect(),
        joining: joining.map(|replica| replica.node).collect(),
        is_settled: placement.is_settled(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::settings::ClusterSettings;

    const REPLACE_AFTER: Duration = Duration::from_secs(600);

    fn topology() -> Topology {
        let member = |id: u16| {
            let mut member =
                ClusterMember::initial(NodeId(id), format!("n{id}:7400"), format!("zone-{id}"));
            member.admitted = true;
            member
        };
        let nodes = [NodeId(1), NodeId(2), NodeId(3)];
        Topology {
            version: 1,
            members: (1..=4).map(member).collect(),
            metadata: Placement::initial(&nodes),
            shards: vec![Placement::initial(&nodes), Placement::initial(&nodes)],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        }
    }

    fn liveness(silent: &[(u16, u64)]) -> BTreeMap<NodeId, NodeLiveness> {
        let entry = |id: u16| {
            let silent_for =
                silent.iter().find(|(node, _)| *node == id).map_or(0, |(_, secs)| *secs);
            let liveness = NodeLiveness {
                silent_for: Duration::from_secs(silent_for),
                is_live: silent_for == 0,
            };
            (NodeId(id), liveness)
        };
        (1..=4).map(entry).collect()
    }

    fn statuses(topology: &Topology, silent: &[(u16, u64)]) -> Vec<PlacementStatus> {
        let view = observe(topology, &liveness(silent), REPLACE_AFTER, 3, |_| false);
        view.nodes.iter().map(|node| node.status).collect()
    }

    #[test]
    fn silent_node_is_lost_only_after_replace_timeout() {
        use PlacementStatus::{Available, Cordoned, Lost};
        let topology = topology();
        assert_eq!(statuses(&topology, &[(3, 599)]), [Available, Available, Cordoned, Available]);
        assert_eq!(statuses(&topology, &[(3, 600)]), [Available, Available, Lost, Available]);
    }

    #[test]
    fn draining_leaving_or_unadmitted_node_is_not_available() {
        use PlacementStatus::{Available, Cordoned, Leaving, Lost};
        let mut topology = topology();
        topology.members[0].state = MemberState::Draining;
        topology.members[1].state = MemberState::Leaving;
        topology.members[3].admitted = false;
        assert_eq!(statuses(&topology, &[]), [Cordoned, Leaving, Available, Cordoned]);
        let silent = [(1, 600), (2, 600)];
        assert_eq!(statuses(&topology, &silent), [Lost, Leaving, Available, Cordoned]);
    }

    #[test]
    fn metadata_group_shrinks_only_with_replication_factor_below_three() {
        let mut topology = topology();
        topology.members[2].state = MemberState::Leaving;
        topology.members[3].state = MemberState::Leaving;
        let view =
            |replicas| observe(&topology, &liveness(&[]), REPLACE_AFTER, replicas, |_| false);
        assert_eq!([1, 3].map(|replicas| view(replicas).groups[0].desired_replicas), [2, 3]);
    }

    #[test]
    fn metadata_group_has_three_voters_if_five_would_depend_on_one_zone() {
        for (zones, expected) in [("aaabc", 3), ("aabbc", 5), ("aaabb", 5), ("aaaaa", 5)] {
            let member = |(id, zone): (u16, char)| ClusterMember {
                admitted: true,
                ..ClusterMember::initial(NodeId(id), format!("n{id}:7400"), zone.into())
            };
            let members: Vec<_> = (1..).zip(zones.chars()).map(member).collect();
            let live = NodeLiveness { silent_for: Duration::ZERO, is_live: true };
            let liveness = members.iter().map(|member| (member.id, live)).collect();
            let topology = Topology { members, ..topology() };
            let view = observe(&topology, &liveness, REPLACE_AFTER, 3, |_| false);
            assert_eq!(view.groups[0].desired_replicas, expected, "{zones}");
        }
    }

    #[test]
    fn invited_node_is_excluded_from_view() {
        let mut topology = topology();
        topology.members[3].state = MemberState::Invited;
        assert_eq!(statuses(&topology, &[]).len(), 3);
    }

    #[test]
    fn reseeding_replica_counts_as_joining() {
        let mut topology = topology();
        topology.shards[1].reseed(NodeId(2)).unwrap();
        let view = observe(&topology, &liveness(&[]), REPLACE_AFTER, 5, |_| false);
        let [metadata, first, second] = &view.groups[..] else { panic!("expected three groups") };
        assert_eq!(
            (metadata.group, metadata.weight, metadata.desired_replicas),
            (METADATA_GROUP, 0, 3)
        );
        assert!(metadata.is_settled && first.is_settled && !second.is_settled);
        assert_eq!(second.joining, [NodeId(2)]);
        assert_eq!(second.voters, [NodeId(1), NodeId(2), NodeId(3)]);
    }
}
