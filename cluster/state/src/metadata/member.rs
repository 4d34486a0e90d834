//! Cluster members and their lifecycle states.

use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

/// The lifecycle state of a cluster member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The node is invited but has not joined yet.
    Invited,
    /// The node hosts replicas and leads shards.
    Active,
    /// The node keeps its replicas but leads no groups.
    Draining,
    /// The node's replicas are moving to other nodes, after which it can be removed.
    Leaving,
    /// The node is draining until its process restarts.
    Restarting {
        /// The boot id of the process that is being restarted.
        boot_id: u64,
    },
}

/// A node's record in the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's id.
    pub id: NodeId,
    /// The peer address as `host:port`. QUIC uses the UDP port, and the tripwire uses the TCP port.
    pub address: String,
    /// Number of times that the node's disk has been replaced.
    pub incarnation: u32,
    /// Whether the node has joined in its current incarnation. Once admitted, it must present the
    /// same storage id.
    pub admitted: bool,
    /// The node's availability zone, which may be empty. Replicas are spread across zones.
    pub zone: String,
    /// The node's lifecycle state.
    pub state: MemberState,
    /// BLAKE3 hash of the single-use token that the node must present to be admitted.
    #[serde(with = "serde_bytes")]
    pub token_hash: Option<[u8; 32]>,
    /// The id of the data directory with which the node was admitted. It is `None` for members
    /// admitted by older releases.
    #[serde(with = "serde_bytes")]
    pub storage_id: Option<[u8; 16]>,
}

impl Member {
    /// Creates the record of an initial cluster member.
    pub fn initial(id: NodeId, address: String, zone: String) -> Self {
        Self {
            id,
            address,
            incarnation: 0,
            admitted: false,
            zone,
            state: MemberState::Active,
            token_hash: None,
            storage_id: None,
        }
    }

    /// Creates the record of a node that is invited but has not joined yet.
    pub fn invited(
        id: NodeId,
        address: String,
        zone: String,
        token_hash: Option<[u8; 32]>,
    ) -> Self {
        Self { state: MemberState::Invited, token_hash, ..Self::initial(id, address, zone) }
    }

    /// Returns `true` if the node may lead groups.
    pub fn can_lead(&self) -> bool {
        self.state == MemberState::Active
    }

    /// Returns `true` if new replicas may be placed on the node.
    pub fn can_host_replicas(&self) -> bool {
        self.admitted && self.state == MemberState::Active
    }
}
