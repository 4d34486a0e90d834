//! What node actors say to each other: forming and beats. Positional MessagePack behind a version
//! byte.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_cluster_api::JoinToken;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    membership::peer_table::HeartbeatInfo, metadata::MetadataOutcome, model::ShardId,
    rpc::service_tag,
};

/// The version of these messages.
const VERSION: u8 = 1;

/// A question to a peer's node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeRequest {
    /// What do you hold? Asked by a node with an empty disk.
    Probe,
    /// Admit me with this disk, and say which replica of meta I am. To the meta leader.
    Join {
        /// The mark of the asking node's disk.
        #[serde(with = "serde_bytes")]
        storage_id: [u8; 16],
        /// The one-use token it was given.
        token: Option<JoinToken>,
    },
    /// Apply this command. To the meta leader.
    #[serde(rename = "Registry")]
    Propose {
        /// Its bytes, as in meta's log.
        #[serde(with = "serde_bytes")]
        command: Vec<u8>,
    },
}

/// The answer to a [`NodeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeResponse {
    /// To [`NodeRequest::Probe`].
    Probe(ProbeResult),
    /// Another node leads meta, perhaps this one.
    NotLeader(Option<NodeId>),
    /// To [`NodeRequest::Join`]: the asker is a member.
    Joined {
        /// The incarnation of its replica of meta.
        metadata_incarnation: u32,
    },
    /// To [`NodeRequest::Propose`]: it is applied, with this outcome. Or to a
    /// [`NodeRequest::Join`] that was refused.
    #[serde(rename = "Registry")]
    Outcome(MetadataOutcome),
    /// To [`NodeRequest::Join`]: another node leads meta. Who joins may know the first members
    /// alone, and that one came later.
    LeaderAt {
        /// Which.
        node: NodeId,
        /// Where its peers reach it, "host:port".
        address: String,
    },
}

/// What a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ProbeResult {
    /// Nothing: it has never been part of a cluster.
    Empty,
    /// A cluster that is being formed, or that it has not heard the registry of.
    Forming,
    /// A formed cluster, in whose registry the asker never took its place.
    Formed,
    /// A formed cluster in which the asker took its place: it must bring its disk.
    #[serde(rename = "AskerAdmitted")]
    CallerAdmitted,
}

/// Sent every half second to every peer, and at once when a suspicion arises.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    /// The sender's wall clock, milliseconds since the Unix epoch.
    pub(crate) wall_ms: u64,
    /// Shards the sender leads and acts for, with its term.
    pub(crate) led_shards: Vec<(ShardId, u64)>,
    /// Whom the sender suspects.
    pub(crate) suspects: BTreeSet<NodeId>,
    /// What the sender says of itself.
    pub(crate) info: HeartbeatInfo,
    /// Up to which version the sender has applied the registry; 0, and not written, until
    /// `Feature::HeartbeatMetadataIndex` is on: the release before does not read it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) metadata_version: u64,
}

fn is_zero(version: &u64) -> bool {
    *version == 0
}

/// Encodes with the envelope.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    service_tag::encode_into(service_tag::buffer(service_tag::NODE, 64), VERSION, message)
}

/// Reads what follows the envelope; `None` for bytes this build does not know.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (version, message) = body.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(message).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::peer_table::PeerStatus;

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
        };
        let bytes = encode(&heartbeat);
        let mut expected = vec![3, 1, 0x94, 0xCD, 3, 0xE8, 0x91, 0x92, 3, 7, 0x91, 2, 0x94, 5, 6];
        expected.extend_from_slice(b"\xA8Draining\xA1w");
        assert_eq!(bytes.as_ref(), expected);
        let with_version = Heartbeat { metadata_version: 9, ..heartbeat.clone() };
        let encoded_with_version = encode(&with_version);
        expected[2] = 0x95;
        expected.push(9);
        assert_eq!(encoded_with_version.as_ref(), expected);
        assert_eq!(decode::<Heartbeat>(&encoded_with_version[1..]), Some(with_version));
        let (tag, body) = service_tag::split(bytes).unwrap();
        assert_eq!(tag, service_tag::NODE);
        assert_eq!(decode::<Heartbeat>(&body), Some(heartbeat));
        assert_eq!(decode::<Heartbeat>(&[]), None);
        assert_eq!(decode::<Heartbeat>(&[2, 0x93]), None);
        assert_eq!(decode::<Heartbeat>(&[1, 0x93]), None);
    }
}
