//! The heartbeat that each node sends to all of its peers.

use std::collections::BTreeSet;

use bytes::Bytes;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

use super::{encode_notice, service_tag};
use crate::model::ShardId;

/// A heartbeat, sent to every peer every 500 ms and immediately when the sender suspects a new
/// node. A new leadership is announced within 100 ms.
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
    /// The number of peers with which the sender exchanges heartbeats in both directions.
    pub(crate) reach: u16,
    /// The nodes with a voter that lags in a group that the sender leads.
    pub(crate) lagging: BTreeSet<NodeId>,
}

impl Heartbeat {
    /// Encodes the heartbeat with its service tag.
    pub(crate) fn encode(&self) -> Bytes {
        encode_notice(service_tag::HEARTBEAT, self, 0)
    }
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
    /// The node is draining because its process is about to stop.
    ShuttingDown,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::decode;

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
            reach: 4,
            lagging: BTreeSet::new(),
        };
        let bytes = heartbeat.encode();
        let mut expected = vec![3, 1, 0x98, 0xCD, 3, 0xE8, 0x91, 0x92, 3, 7, 0x91, 2, 0x94, 5, 6];
        expected.extend_from_slice(b"\xA8Draining\xA1w\x00\x00\x04\x90");
        assert_eq!(bytes.as_ref(), expected);
        assert_eq!(decode::<Heartbeat>(&bytes[1..]), Some(heartbeat));
        assert_eq!(decode::<Heartbeat>(&[]), None);
        assert_eq!(decode::<Heartbeat>(&[2, 0x93]), None);
        assert_eq!(decode::<Heartbeat>(&[1, 0x93]), None);
    }
}
