//! Updates a node's address in the cluster metadata after an operator has changed it.
//!
//! A single server starts with its public domain as its address. That domain points at all nodes
//! once the server has grown into a cluster, so the first node then needs an address of its own.
//! Likewise, the nodes of a cluster that grows into other regions need addresses that work from
//! there.

use std::{sync::Arc, time::Duration};

use heliograph_transport::Lane;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::metadata_client::{MetadataClient, ProposeResult};
use crate::{
    metadata::{MetadataCommand, MetadataOutcome},
    replication::membership::Membership,
    rpc::{Call, Encoded, Request, call_as_guest, join::GetPresence},
};

/// Timeout for one request, and the delay before the next attempt. An election takes less time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of attempts. They take at least an hour, in which a new load balancer gets its
/// DNS name. The node tries again at its next start.
const MAX_ATTEMPTS: usize = 720;

/// Asks a peer whether it reaches the calling node at an address.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct CheckAddress {
    pub(crate) address: String,
}

impl Request for CheckAddress {
    const NAME: &str = "CheckAddress";
    type Handler = Membership;
    type Response = bool;

    async fn handle(self, membership: &Membership, call: Call) -> Option<bool> {
        let network = membership.network.as_ref();
        let response = call_as_guest(network, &self.address, &GetPresence, call.deadline).await;
        Some(response.is_ok_and(|(node, _)| node == call.from))
    }
}

/// Stores `address` as this node's address, as soon as that is safe.
pub(super) async fn update(
    address: String,
    membership: Arc<Membership>,
    metadata: Arc<MetadataClient>,
) {
    let node = membership.local_id();
    let command = MetadataCommand::SetAddress { node, address: address.clone() };
    for attempt in 0..MAX_ATTEMPTS {
        if is_safe(&address, &membership).await {
            match metadata.propose(&command, Instant::now() + ATTEMPT_TIMEOUT).await {
                ProposeResult::Applied(MetadataOutcome::Done) => {
                    return tracing::info!(address, "changed this node's address");
                }
                ProposeResult::Applied(_) => break,
                ProposeResult::NotApplied | ProposeResult::Unknown => {}
            }
        } else if attempt == 0 {
            tracing::warn!(address, "`node.address` is not in force until a peer reaches it");
        }
        sleep(ATTEMPT_TIMEOUT).await;
    }
    tracing::warn!(
        address,
        "cannot change this node's address; check that it works and that no other node uses it"
    );
}

/// Returns `true` if this node stays connected after a change to `address`.
///
/// Of two nodes, the one with the lower id opens the connection. A mistyped address therefore
/// cannot disconnect the node with the lowest id, whereas any other node could no longer correct
/// it.
async fn is_safe(address: &str, membership: &Membership) -> bool {
    let Some(topology) = membership.topology() else { return false };
    let members = topology.members.iter().map(|member| member.id);
    let lower = Vec::from_iter(members.filter(|node| *node < membership.local_id()));
    let network = membership.network.as_ref();
    let Some(peer) = lower.iter().copied().find(|node| network.is_connected(*node)) else {
        return lower.is_empty();
    };
    let request = Encoded::new(&CheckAddress { address: address.to_owned() });
    let deadline = Instant::now() + ATTEMPT_TIMEOUT;
    request.send(network, peer, Lane::Urgent, deadline).await.unwrap_or(false)
}
