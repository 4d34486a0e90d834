//! Updates a node's address in the cluster metadata after an operator has changed it.
//!
//! A single server starts with its public domain as its address. That domain points at all nodes
//! once the server has grown into a cluster, so the first node then needs an address of its own.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::metadata_client::{MetadataClient, ProposeResult};
use crate::{
    membership::Membership,
    metadata::{MetadataCommand, MetadataOutcome},
};

/// Timeout for one proposal, and the delay before the next one. An election takes less time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of proposals. The node tries again at its next start.
const MAX_ATTEMPTS: usize = 10;

/// Stores `address` as this node's address, if it differs and this node has the lowest id.
///
/// Of two nodes, the one with the lower id opens the connection. A mistyped address therefore cannot
/// disconnect the node with the lowest id, whereas any other node could no longer correct it.
pub(super) async fn update(address: &str, membership: &Membership, metadata: &MetadataClient) {
    let (node, Some(topology)) = (membership.local_id(), membership.topology()) else { return };
    let Some(stored) = topology.member(node).map(|member| &member.address) else { return };
    if stored == address {
        return;
    }
    if topology.members.iter().any(|member| member.id < node) {
        tracing::warn!(
            configured = address,
            stored,
            "`node.address` is not in force; to change the address, remove the node and add it again"
        );
        return;
    }
    let command = MetadataCommand::SetAddress { node, address: address.to_owned() };
    for _ in 0..MAX_ATTEMPTS {
        match metadata.propose(&command, Instant::now() + ATTEMPT_TIMEOUT).await {
            ProposeResult::Applied(MetadataOutcome::Done) => {
                return tracing::info!(address, "changed this node's address");
            }
            ProposeResult::Applied(_) => break,
            ProposeResult::NotApplied | ProposeResult::Unknown => sleep(ATTEMPT_TIMEOUT).await,
        }
    }
    tracing::warn!(address, "cannot change this node's address; check that no other node uses it");
}
