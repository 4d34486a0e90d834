//! Sends admin RPCs to a node or to the leader of a group.

use std::sync::Arc;

use heliograph_storage::GroupId;
use heliograph_transport::{Lane, NodeId};
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF,
    service::handle_request,
    wire::{self, AdminRequest, AdminResponse},
};
use crate::{
    metadata::group_ids::{METADATA_GROUP, shard_of},
    node::context::Context,
};

/// Sends a request to `node`, which may be this node. Returns `None` if the request fails, times
/// out or the response cannot be decoded.
pub(super) async fn call_node(
    context: &Arc<Context>,
    node: NodeId,
    lane: Lane,
    request: &AdminRequest,
    deadline: Instant,
) -> Option<AdminResponse> {
    if node == context.local_id() {
        return handle_request(context, request.clone(), deadline).await;
    }
    let request = wire::encode(request);
    let response = context.network.call(node, lane, request, deadline).await.ok()?;
    wire::decode(&response)
}

/// Sends a request to the leader of `group`, retrying until a leader responds. Returns `None` if
/// the deadline passes. The request must be idempotent.
pub(super) async fn call_leader(
    context: &Arc<Context>,
    group: GroupId,
    lane: Lane,
    request: &AdminRequest,
    deadline: Instant,
) -> Option<AdminResponse> {
    loop {
        let response = match leader_of(context, group) {
            Some(leader) => call_node(context, leader, lane, request, deadline).await,
            None => None,
        };
        if let Some(response) = response.filter(|response| *response != AdminResponse::NotLeader) {
            return Some(response);
        }
        if Instant::now() + LEADER_RETRY_BACKOFF >= deadline {
            return None;
        }
        tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
    }
}

pub(super) fn leader_of(context: &Context, group: GroupId) -> Option<NodeId> {
    if group == METADATA_GROUP {
        return context.group(METADATA_GROUP)?.current_leadership().leader;
    }
    Some(context.leaders.leader(shard_of(group)?)?.0)
}
