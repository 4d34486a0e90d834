//! Decodes cluster topologies that were stored in format version 1. This format is no longer
//! written, but must stay readable.
//!
//! Version 1 has no availability zones, and stores each replica as a plain node id. Its incarnation
//! counter, which increases when data is replaced, exists once per node instead of once per
//! replica.

use heliograph_transport::NodeId;
use serde::Deserialize;

use crate::metadata::{
    group_placement::Placement, member::Member, settings::ClusterSettings, topology::Topology,
};

#[derive(Deserialize)]
pub(super) struct MemberV1 {
    pub(super) id: NodeId,
    pub(super) address: String,
    incarnation: u32,
    admitted: bool,
}

#[derive(Deserialize)]
pub(super) struct TopologyV1 {
    version: u64,
    members: Vec<MemberV1>,
    shards: Vec<Vec<NodeId>>,
    settings: ClusterSettings,
}

/// Decodes a version 1 topology, given the bytes after the version byte.
pub(super) fn decode_topology(bytes: &[u8]) -> Option<Topology> {
    rmp_serde::from_slice::<TopologyV1>(bytes).ok().map(upgrade)
}

/// Converts a version 1 topology to the current format.
pub(super) fn upgrade(old: TopologyV1) -> Topology {
    let nodes: Vec<_> = old.members.iter().map(|member| member.id).collect();
    let member = |old: MemberV1| Member {
        incarnation: old.incarnation,
        admitted: old.admitted,
        ..Member::initial(old.id, old.address, String::new())
    };
    Topology {
        version: old.version,
        members: old.members.into_iter().map(member).collect(),
        // Make all members voters of the metadata group. In clusters that used format version 1,
        // the initial members were the voters, and no other node ever joined.
        metadata: Placement::initial(&nodes),
        shards: old.shards.iter().map(|nodes| Placement::initial(nodes)).collect(),
        settings: old.settings,
        features: 0,
    }
}
