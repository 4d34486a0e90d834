//! Cluster members and their lifecycle states.

use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

/// The token hash of a member that quorum recovery has declared lost. No real token has this hash.
pub(super) const LOST_TOKEN_HASH: [u8; 32] = [0; 32];

/// The way in which a former member left the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Removal {
    /// All replicas moved to other nodes, so the data directory with this id holds nothing that the
    /// cluster needs.
    Decommissioned(#[serde(with = "serde_bytes")] [u8; 16]),
    /// Quorum recovery declared the node lost. Its disk may hold messages that the cluster lacks.
    Lost,
}

/// The lifecycle state of a cluster member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberState {
    /// The node is invited but has not joined yet.
    Invited,
    /// The node hosts replicas and leads shards.
    Active,
    /// The node keeps its replicas, but should not be the leader of any Raft group.
    Draining,
    /// The node's replicas are moving to other nodes, after which it can be removed.
    Leaving,
    /// The node is being prepared for a restart, and must not lead any Raft group. It becomes
    /// active again once its process has restarted.
    Restarting {
        /// The random number that identifies the node's process from before the restart.
        boot_id: u64,
    },
}

/// A node's record in the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMember {
    /// The node's id.
    pub id: NodeId,
    /// The address at which other nodes reach this node, as `host:port`. QUIC uses the UDP port.
    /// The TCP port serves an idle connection that lets peers detect a crash quickly.
    pub address: String,
    /// A counter that increases each time this node's disk is replaced.
    pub incarnation: u32,
    /// Whether the node has joined the cluster with its current disk. Once it has, it must always
    /// present the id of the same data directory.
    pub admitted: bool,
    /// The node's availability zone, which may be empty. Replicas are spread across zones.
    pub zone: String,
    /// The node's lifecycle state.
    pub state: MemberState,
    /// BLAKE3 hash of the single-use token that the node must present to be admitted.
    #[serde(with = "serde_bytes")]
    pub token_hash: Option<[u8; 32]>,
    /// The id of the data directory with which the node was admitted, or `None` until then.
    #[serde(with = "serde_bytes")]
    pub storage_id: Option<[u8; 16]>,
}

impl ClusterMember {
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

    /// Returns `true` if a quorum recovery has declared the node lost, so that it can rejoin only
    /// with an empty disk, and only if the desired state lists it.
    pub fn is_barred(&self) -> bool {
        self.token_hash == Some(LOST_TOKEN_HASH)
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
