//! The meaning of the list of leader zones in the desired state.
//!
//! The list orders the target of every Raft group. Balancing, draining and elections all follow
//! that order, so they need to know nothing about zones.

use heliograph_transport::NodeId;

use super::{group_placement::Placement, topology::Topology};

/// Returns the position of `zone` in `leader_zones`. All unlisted zones share the last rank.
pub fn leader_rank(leader_zones: &[String], zone: &str) -> usize {
    leader_zones.iter().position(|listed| listed == zone).unwrap_or(leader_zones.len())
}

impl Topology {
    /// Returns the [`leader_rank`] of the zone of `node`.
    pub fn leader_rank(&self, node: NodeId) -> usize {
        leader_rank(self.leader_zones(), zone_of(self, node))
    }
}

/// Returns the zones in which a group with `replicas` replicas needs a replica. `zones` lists the
/// leader zones that have a node, in order.
///
/// A group outlives the loss of a minority of its replicas, so no later zone could ever lead it.
/// The other replicas stay free to balance the load.
pub fn required_zones<T>(zones: &[T], replicas: usize) -> &[T] {
    &zones[..zones.len().min(replicas / 2 + 1)]
}

/// Returns `true` if a group's target is in the order of the leader zones, and the group has a
/// voter in each required zone. `zones` lists the leader zones that have a node, in order.
pub(super) fn is_honored(topology: &Topology, placement: &Placement, zones: &[&str]) -> bool {
    let has_voter =
        |zone: &&str| placement.voters.iter().any(|it| zone_of(topology, it.node) == *zone);
    placement.target.is_sorted_by_key(|it| topology.leader_rank(it.node))
        && required_zones(zones, placement.target.len()).iter().all(has_voter)
}

fn zone_of(topology: &Topology, node: NodeId) -> &str {
    topology.member(node).map_or("", |member| member.zone.as_str())
}
