//! The way to the registry: commands go to whoever leads the meta group, from any node.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::JoinToken;
use heliograph_transport::{CallError, Lane, NodeId};
use tokio::time::Instant;

use crate::{
    ProposeError,
    metadata::{MetadataCommand, MetadataOutcome, group_ids::METADATA_GROUP, topology::Topology},
    node::context::Context,
    raft::EntryResponse,
    rpc::node_wire::{self, NodeRequest, NodeResponse},
};

/// How long one question to a peer may take.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// How many nodes are asked for the leader in one try: the members of a meta group, and one more.
const MAX_ATTEMPTS: usize = 8;

/// What came of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposeResult {
    /// It is applied, with this outcome.
    Applied(MetadataOutcome),
    /// Certainly nothing was done: nobody leads.
    NotApplied,
    /// It may or may not be done.
    Unknown,
}

/// Brings `command` to the leader of meta. Commands may be repeated.
pub(crate) async fn propose(
    context: &Arc<Context>,
    command: &MetadataCommand,
    deadline: Instant,
) -> ProposeResult {
    let request = NodeRequest::Propose { command: command.encode().to_vec() };
    match call_leader(context, request, deadline).await {
        Ok(NodeResponse::Outcome(outcome)) => ProposeResult::Applied(outcome),
        Err(NodeCallError::NotSent) => ProposeResult::NotApplied,
        Ok(_) | Err(NodeCallError::Unknown) => ProposeResult::Unknown,
    }
}

/// Why a question has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeCallError {
    /// It reached nobody who would do something about it.
    NotSent,
    /// Perhaps it was heard.
    Unknown,
}

/// Asks a peer's node.
pub(crate) async fn call(
    context: &Context,
    node: NodeId,
    request: &NodeRequest,
    deadline: Instant,
) -> Result<NodeResponse, NodeCallError> {
    let deadline = deadline.min(Instant::now() + RPC_TIMEOUT);
    let request = node_wire::encode(request);
    let classify = |error: CallError| match error.is_unprocessed() {
        true => NodeCallError::NotSent,
        false => NodeCallError::Unknown,
    };
    let response = context.network.call(node, Lane::Urgent, request, deadline).await;
    node_wire::decode(&response.map_err(classify)?).ok_or(NodeCallError::Unknown)
}

/// Asks whoever leads the meta group, here or elsewhere.
pub(crate) async fn call_leader(
    context: &Arc<Context>,
    request: NodeRequest,
    deadline: Instant,
) -> Result<NodeResponse, NodeCallError> {
    let local = context.local_id();
    let mut next =
        context.group(METADATA_GROUP).and_then(|metadata| metadata.current_leadership().leader);
    let mut others = context.peers().into_iter().map(|(node, _)| node);
    let mut last_error = NodeCallError::NotSent;
    for _ in 0..MAX_ATTEMPTS {
        let Some(node) = next.take().or_else(|| others.next()) else { break };
        let response = match node == local {
            true => serve(context, local, request.clone()).await.ok_or(NodeCallError::Unknown),
            false => call(context, node, &request, deadline).await,
        };
        match response {
            Ok(NodeResponse::NotLeader(hint)) => next = hint.filter(|hint| *hint != node),
            Ok(NodeResponse::LeaderAt { node: leader, address }) => {
                context.add_discovered_peer(leader, address);
                next = Some(leader).filter(|leader| *leader != node);
            }
            Ok(response) => return Ok(response),
            Err(NodeCallError::NotSent) => {}
            // Whoever asks may be told twice: nothing that is said here may not be repeated.
            Err(NodeCallError::Unknown) => last_error = NodeCallError::Unknown,
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    Err(last_error)
}

/// Answers what is asked of the leader of meta.
pub(crate) async fn serve(
    context: &Arc<Context>,
    from: NodeId,
    request: NodeRequest,
) -> Option<NodeResponse> {
    match request {
        NodeRequest::Probe => None,
        NodeRequest::Join { storage_id, token } => {
            handle_join(context, from, storage_id, token).await
        }
        NodeRequest::Propose { command } => {
            // Bytes that are no command never enter the log.
            let command = MetadataCommand::decode(&command)?;
            let topology = context.topology();
            let member = topology.as_ref().and_then(|topology| topology.member(from));
            if topology.is_some() && !member.is_some_and(|member| member.admitted) {
                // Who was only invited has no say yet.
                return Some(NodeResponse::Outcome(MetadataOutcome::NotAdmitted(from)));
            }
            propose_locally(context, &command).await
        }
    }
}

async fn handle_join(
    context: &Arc<Context>,
    node: NodeId,
    storage_id: [u8; 16],
    token: Option<JoinToken>,
) -> Option<NodeResponse> {
    // This node's registry may be older than the leader's: then the command is refused.
    let Some(topology) = context.topology() else { return Some(NodeResponse::NotLeader(None)) };
    let incarnation = topology.member(node).map_or(0, |member| member.incarnation);
    let token_hash = token.map(|token| token.hash());
    let command =
        MetadataCommand::Admit { node, incarnation, storage_id: Some(storage_id), token_hash };
    match propose_locally(context, &command).await? {
        NodeResponse::Outcome(MetadataOutcome::Done) => {}
        NodeResponse::NotLeader(Some(leader)) => return Some(leader_redirect(&topology, leader)),
        other => return Some(other),
    }
    let replica = context.topology()?.metadata.replica_of(node)?;
    Some(NodeResponse::Joined { metadata_incarnation: replica.incarnation })
}

/// Where the leader is, as far as the registry here tells.
fn leader_redirect(topology: &Topology, leader: NodeId) -> NodeResponse {
    match topology.member(leader) {
        Some(member) => NodeResponse::LeaderAt { node: leader, address: member.address.clone() },
        None => NodeResponse::NotLeader(Some(leader)),
    }
}

/// Proposes as the leader of meta; `None` when it is unknown what came of it.
async fn propose_locally(context: &Context, command: &MetadataCommand) -> Option<NodeResponse> {
    let Some(metadata) = context.group(METADATA_GROUP) else {
        return Some(NodeResponse::NotLeader(None));
    };
    match metadata.propose(command.encode()).await {
        Ok(EntryResponse::Meta(outcome)) => Some(NodeResponse::Outcome(outcome)),
        Err(ProposeError::NotLeader { .. }) => {
            Some(NodeResponse::NotLeader(metadata.current_leadership().leader))
        }
        _ => None,
    }
}
