//! Decoding of metadata format version 1, which must stay readable but is no longer written.
//!
//! Version 1 has one incarnation per node and no zones, and stores replicas as plain node ids.

use heliograph_transport::NodeId;
use serde::Deserialize;

use super::MetadataCommand;
use crate::metadata::{
    group_placement::Placement, member::Member, settings::ClusterSettings, topology::Topology,
};

#[derive(Deserialize)]
struct MemberV1 {
    id: NodeId,
    address: String,
    incarnation: u32,
    admitted: bool,
}

#[derive(Deserialize)]
struct TopologyV1 {
    version: u64,
    members: Vec<MemberV1>,
    shards: Vec<Vec<NodeId>>,
    settings: ClusterSettings,
}

#[derive(Deserialize)]
enum CommandV1 {
    Bootstrap(Box<TopologyV1>),
    Admit { node: NodeId, incarnation: u32 },
    Join(MemberV1),
}

/// Decodes a version 1 topology, given the bytes after the version byte.
pub(super) fn decode_topology(bytes: &[u8]) -> Option<Topology> {
    rmp_serde::from_slice::<TopologyV1>(bytes).ok().map(upgrade)
}

/// Decodes a version 1 command, given the bytes after the version byte.
pub(super) fn decode_command(bytes: &[u8]) -> Option<MetadataCommand> {
    Some(match rmp_serde::from_slice(bytes).ok()? {
        CommandV1::Bootstrap(topology) => MetadataCommand::Bootstrap(Box::new(upgrade(*topology))),
        CommandV1::Admit { node, incarnation } => {
            MetadataCommand::Admit { node, incarnation, storage_id: None, token_hash: None }
        }
        CommandV1::Join(MemberV1 { id, address, .. }) => {
            MetadataCommand::Invite { node: id, address, zone: String::new(), token_hash: None }
        }
    })
}

fn upgrade(old: TopologyV1) -> Topology {
    let nodes: Vec<_> = old.members.iter().map(|member| member.id).collect();
    let member = |old: MemberV1| Member {
        incarnation: old.incarnation,
        admitted: old.admitted,
        ..Member::initial(old.id, old.address, String::new())
    };
    Topology {
        version: old.version,
        members: old.members.into_iter().map(member).collect(),
        // In version 1, the initial members were the metadata voters, and no other node ever
        // joined.
        metadata: Placement::initial(&nodes),
        shards: old.shards.iter().map(|nodes| Placement::initial(nodes)).collect(),
        settings: old.settings,
        features: 0,
    }
}
