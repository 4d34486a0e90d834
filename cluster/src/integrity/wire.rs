//! Messages between nodes for detecting disk rollbacks and diverged replicas. Each message is a
//! version byte followed by MessagePack without field names.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::admin::{PlanError, SalvageAction, SalvageReport};
use heliograph_storage::GroupId;
use heliograph_transport::{Lane, Network, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    raft::AppliedHistory,
    rpc::{node_wire, service_tag},
};

/// Version of the integrity RPC format.
const VERSION: u8 = 1;
/// Timeout for a request that checks for a disk rollback or a diverged replica. The peer responds
/// from memory, or after reading one log entry.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to a peer that detects a disk rollback or a diverged replica, or recovers messages
/// from such a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum IntegrityRequest {
    /// Reports the sender's progress counter, a number on its disk that only increases. A value
    /// lower than one reported earlier means that the sender's disk was rolled back.
    Counter {
        /// The first 4 bytes of the id of the sender's data directory. If this id changes, the
        /// sender has a new disk, so the receiver forgets the sender's earlier counter values.
        storage_id: u32,
        counter: u64,
    },
    /// Requests a summary of the log entries that the peer's replica of `group` has applied.
    /// `index` is the last log index that the sender has applied.
    History { group: GroupId, index: u64 },
    /// Requests the digests of a replica's latest checkpoints.
    Digests { group: GroupId },
    /// Asks the peer to process its saved copies of diverged replicas. The action says whether to
    /// recover the messages in the copies or to delete the copies.
    Salvage { action: SalvageAction, confirm_plan: Option<String> },
}

/// The response to an [`IntegrityRequest`]. Each variant responds to the request variant that has
/// the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum IntegrityResponse {
    /// The highest value of the rollback detection counter that the requesting node has ever
    /// reported for its current disk. If the value on that disk is lower, the disk was rolled back.
    Counter(u64),
    History(PeerHistory),
    /// Pairs of applied index and digest, oldest first.
    Digests(Vec<(u64, u128)>),
    Salvage(Result<SalvageReport, SalvageError>),
}

/// The reason why a node did not process all its saved copies of diverged replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SalvageError {
    /// The operator has not confirmed the loss of the messages in the copies.
    Plan(PlanError),
    /// Any other failure, as a message for the operator.
    Failed(String),
}

/// Information about a peer's replica that shows whether it has applied the same log entries as the
/// local replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PeerHistory {
    /// A compact summary of the log entries that the peer's replica has applied.
    pub(super) history: AppliedHistory,
    /// The peer's Raft term if its replica is the leader and holds a valid lease, and otherwise
    /// `None`.
    pub(super) leased_term: Option<u64>,
    /// The last index in the replica's log.
    pub(super) last_index: u64,
    /// The term of the peer's log entry at the requested index. Set only if the peer has that entry
    /// in its log but has not applied it yet.
    pub(super) term_at_index: Option<u64>,
}

/// Encodes a message, prefixed with the service tag and the version byte.
pub(super) fn encode(message: &impl Serialize) -> Bytes {
    service_tag::encode_into(service_tag::buffer(service_tag::INTEGRITY, 64), VERSION, message)
}

/// Sends a request. Returns `None` if the peer rejects it or does not respond in time.
pub(super) async fn call(
    network: &dyn Network,
    peer: NodeId,
    request: &IntegrityRequest,
    deadline: Instant,
) -> Option<IntegrityResponse> {
    node_wire::decode(&network.call(peer, Lane::Urgent, encode(request), deadline).await.ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_request_encoding_is_stable() {
        let request = IntegrityRequest::Counter { storage_id: 7, counter: 9 };
        let bytes = encode(&request);
        assert_eq!(&bytes[1..], b"\x01\x81\xA7Counter\x92\x07\x09");
        assert_eq!(node_wire::decode(&bytes[1..]), Some(request));
    }
}
