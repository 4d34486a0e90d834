//! Wire format for bootstrap, join and heartbeat messages: a version byte followed by positional
//! MessagePack.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_cluster_api::JoinToken;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{metadata::MetadataOutcome, model::ShardId, rpc::service_tag};

/// Wire format version of node messages.
const VERSION: u8 = 1;

/// A bootstrap, join or metadata request to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    /// Requests the peer's bootstrap state. Sent by a node with an empty disk.
    Probe,
    /// Requests admission to the cluster. Sent to the metadata leader. The response tells the
    /// caller which incarnation (generation) of the metadata replica to run.
    Join {
        /// The id of the caller's data directory.
        #[serde(with = "serde_bytes")]
        storage_id: [u8; 16],
        /// The caller's single-use join token.
        token: Option<JoinToken>,
    },
    /// Proposes a metadata command. Sent to the metadata leader.
    Propose {
        /// The command, encoded as in the metadata log.
        #[serde(with = "serde_bytes")]
        command: Vec<u8>,
    },
}

/// The response to a [`NodeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeResponse {
    /// The result of a [`NodeRequest::Probe`].
    Probe(ProbeResult),
    /// The peer is not the metadata leader. Contains the leader's id, if known.
    NotLeader(Option<NodeId>),
    /// The [`NodeRequest::Join`] succeeded, and the caller is a member.
    Joined {
        /// The incarnation that the joining node must use for its metadata replica. This number
        /// increases each time the replica is re-seeded.
        metadata_incarnation: u32,
    },
    /// The outcome of a [`NodeRequest::Propose`], or the reason for rejecting a
    /// [`NodeRequest::Join`].
    Outcome(MetadataOutcome),
    /// Redirects a [`NodeRequest::Join`] to the metadata leader. The address is included because a
    /// joining node may have only the addresses of the initial members.
    LeaderAt {
        /// The metadata leader's id.
        node: NodeId,
        /// The leader's peer address, as `host:port`.
        address: String,
    },
}

/// The bootstrap state of a probed node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProbeResult {
    /// The node has never been part of a cluster.
    Empty,
    /// The cluster is being bootstrapped. The responding node's metadata log is initialized, but
    /// the node does not know the cluster's topology yet.
    Forming,
    /// The cluster already exists, and is not known to have admitted the requesting node.
    Formed,
    /// The cluster already exists, and admitted the requesting node earlier. To rejoin, that node
    /// must present the id of its original data directory.
    CallerAdmitted,
}

/// A heartbeat, sent to every peer every 500 ms and immediately when the sender suspects a new
/// node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The sender's wall clock, milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// The shards that the sender actively leads, each with its term.
    pub(crate) led_shards: Vec<(ShardId, u64)>,
    /// The nodes that the sender suspects of having failed.
    pub(crate) suspects: BTreeSet<NodeId>,
    /// The sender's own status.
    pub(crate) info: HeartbeatInfo,
    /// The version of the cluster metadata that the sender has applied.
    ///
    /// It is 0 while the sender has no metadata.
    pub(crate) metadata_version: u64,
    /// The highest version of the sender's cluster secrets, or 0 while it has no metadata.
    pub(crate) secrets_version: u32,
}

/// Status that a node reports about itself in each heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeartbeatInfo {
    /// Random id of the node's current process.
    pub(crate) boot_id: u64,
    /// The uptime of the node's process in milliseconds. When a peer redirects a client to this
    /// node, the peer uses this uptime to set the expiry of the client's resume ticket.
    pub(crate) uptime_ms: u64,
    /// The node's readiness to serve clients and lead groups.
    pub(crate) status: PeerStatus,
    /// The node's own WebSocket URL, if configured.
    pub(crate) client_url: Option<String>,
}

/// A node's readiness to serve clients and lead groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PeerStatus {
    /// The node is starting or is otherwise not ready for clients.
    #[default]
    NotReady,
    /// The node serves clients and may lead groups.
    Ready,
    /// The node is draining. It must not lead, and clients should connect to other nodes.
    Draining,
    /// The node is low on disk space. It serves clients but must not lead.
    LowSpace,
}

/// Encodes a message with its service tag and version byte.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    service_tag::encode_into(service_tag::buffer(service_tag::NODE, 64), VERSION, message)
}

/// Decodes a message between nodes, starting at its version byte. Returns `None` for an unknown
/// version or a malformed message.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (version, message) = body.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(message).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_round_trips_and_malformed_input_is_rejected() {
        let heartbeat = Heartbeat {
            wall_ms: 1000,
            led_shards: vec![(ShardId(3), 7)],
            suspects: BTreeSet::from([NodeId(2)]),
            info: HeartbeatInfo {
                boot_id: 5,
                uptime_ms: 6,
                status: PeerStatus::Draining,
                client_url: Some("w".into()),
            },
            metadata_version: 0,
            secrets_version: 0,
        };
        let bytes = encode(&heartbeat);
        let mut expected = vec![3, 1, 0x96, 0xCD, 3, 0xE8, 0x91, 0x92, 3, 7, 0x91, 2, 0x94, 5, 6];
        expected.extend_from_slice(b"\xA8Draining\xA1w\x00\x00");
        assert_eq!(bytes.as_ref(), expected);
        let (tag, body) = service_tag::split(bytes).unwrap();
        assert_eq!(tag, service_tag::NODE);
        assert_eq!(decode::<Heartbeat>(&body), Some(heartbeat));
        assert_eq!(decode::<Heartbeat>(&[]), None);
        assert_eq!(decode::<Heartbeat>(&[2, 0x93]), None);
        assert_eq!(decode::<Heartbeat>(&[1, 0x93]), None);
    }
}
