//! Client and server for requests to the metadata leader, which any node can send.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::JoinToken;
use heliograph_transport::{CallError, Lane, NodeId};
use tokio::time::Instant;

use crate::{
    membership::Membership,
    metadata::{MetadataCommand, MetadataOutcome, group_ids::METADATA_GROUP, topology::Topology},
    raft::{EntryResponse, ProposeError},
    replicas::Replicas,
    rpc::node_wire::{self, NodeRequest, NodeResponse},
};

/// Timeout for one request to a peer.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes to try when looking for the metadata leader. The value is one more than
/// the size of the largest metadata group.
const MAX_ATTEMPTS: usize = 8;

/// The result of proposing a metadata command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposeResult {
    /// The command was applied with this outcome.
    Applied(MetadataOutcome),
    /// The command was not applied, because no leader could be reached.
    NotApplied,
    /// The command may or may not have been applied.
    Unknown,
}

/// Finds the metadata leader and sends it requests.
pub(crate) struct MetadataClient {
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
}

impl MetadataClient {
    pub(crate) fn new(membership: &Arc<Membership>, replicas: &Arc<Replicas>) -> Arc<Self> {
        Arc::new(Self { membership: Arc::clone(membership), replicas: Arc::clone(replicas) })
    }

    /// Sends `command` to the metadata leader. Retries may apply the command more than once.
    pub(crate) async fn propose(
        &self,
        command: &MetadataCommand,
        deadline: Instant,
    ) -> ProposeResult {
        let request = NodeRequest::Propose { command: command.encode().to_vec() };
        match self.call_leader(request, deadline).await {
            Ok(NodeResponse::Outcome(outcome)) => ProposeResult::Applied(outcome),
            Err(NodeCallError::NotSent) => ProposeResult::NotApplied,
            Ok(_) | Err(NodeCallError::Unknown) => ProposeResult::Unknown,
        }
    }

    /// Sends a request to a peer and returns its response.
    pub(crate) async fn call(
        &self,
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
        let response = self.membership.network.call(node, Lane::Urgent, request, deadline).await;
        node_wire::decode(&response.map_err(classify)?).ok_or(NodeCallError::Unknown)
    }

    /// Sends a request to the metadata leader, which may be this node, and follows redirects.
    pub(crate) async fn call_leader(
        &self,
        request: NodeRequest,
        deadline: Instant,
    ) -> Result<NodeResponse, NodeCallError> {
        let local = self.membership.local_id();
        let mut next = self
            .replicas
            .group(METADATA_GROUP)
            .and_then(|metadata| metadata.current_leadership().leader);
        let mut others = self.membership.peers().into_iter().map(|(node, _)| node);
        let mut last_error = NodeCallError::NotSent;
        for _ in 0..MAX_ATTEMPTS {
            let Some(node) = next.take().or_else(|| others.next()) else { break };
            let response = match node == local {
                true => self.serve(local, request.clone()).await.ok_or(NodeCallError::Unknown),
                false => self.call(node, &request, deadline).await,
            };
            match response {
                Ok(NodeResponse::NotLeader(hint)) => next = hint.filter(|hint| *hint != node),
                Ok(NodeResponse::LeaderAt { node: leader, address }) => {
                    self.membership.add_discovered_peer(leader, address);
                    next = Some(leader).filter(|leader| *leader != node);
                }
                Ok(response) => return Ok(response),
                Err(NodeCallError::NotSent) => {}
                // The node may have processed the request. Retrying on another node is still safe,
                // because all requests to the metadata leader are idempotent.
                Err(NodeCallError::Unknown) => last_error = NodeCallError::Unknown,
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(last_error)
    }

    /// Handles a join or propose request that is addressed to the metadata leader.
    pub(crate) async fn serve(&self, from: NodeId, request: NodeRequest) -> Option<NodeResponse> {
        match request {
            NodeRequest::Probe => None,
            NodeRequest::Join { storage_id, token } => {
                self.handle_join(from, storage_id, token).await
            }
            NodeRequest::Propose { command } => {
                // Decode the command first, so that invalid bytes never enter the log.
                let command = MetadataCommand::decode(&command)?;
                let topology = self.membership.topology();
                let member = topology.as_ref().and_then(|topology| topology.member(from));
                if topology.is_some() && !member.is_some_and(|member| member.admitted) {
                    // Reject the command, because only a node that has joined the cluster may
                    // propose commands. An invitation is not enough.
                    return Some(NodeResponse::Outcome(MetadataOutcome::NotAdmitted(from)));
                }
                self.propose_locally(&command).await
            }
        }
    }

    async fn handle_join(
        &self,
        node: NodeId,
        storage_id: [u8; 16],
        token: Option<JoinToken>,
    ) -> Option<NodeResponse> {
        // Using the local metadata is safe even if it is out of date. The `Admit` command would
        // then carry an old generation number (incarnation) for the node, and the metadata state
        // machine would reject the command.
        let Some(topology) = self.membership.topology() else {
            return Some(NodeResponse::NotLeader(None));
        };
        let incarnation = topology.member(node).map_or(0, |member| member.incarnation);
        let token_hash = token.map(|token| token.hash());
        let command =
            MetadataCommand::Admit { node, incarnation, storage_id: Some(storage_id), token_hash };
        match self.propose_locally(&command).await? {
            NodeResponse::Outcome(MetadataOutcome::Done) => {}
            NodeResponse::NotLeader(Some(leader)) => {
                return Some(leader_redirect(&topology, leader));
            }
            other => return Some(other),
        }
        let replica = self.membership.topology()?.metadata.replica_of(node)?;
        Some(NodeResponse::Joined { metadata_incarnation: replica.incarnation })
    }

    /// Proposes a command on the local metadata replica. Returns `None` if the outcome is unknown.
    async fn propose_locally(&self, command: &MetadataCommand) -> Option<NodeResponse> {
        let Some(metadata) = self.replicas.group(METADATA_GROUP) else {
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
}

/// The reason why a request to a node got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeCallError {
    /// No node processed the request.
    NotSent,
    /// It is unknown whether the receiving node processed the request.
    Unknown,
}

/// Builds a redirect to the leader, including its address if the local topology has it.
fn leader_redirect(topology: &Topology, leader: NodeId) -> NodeResponse {
    match topology.member(leader) {
        Some(member) => NodeResponse::LeaderAt { node: leader, address: member.address.clone() },
        None => NodeResponse::NotLeader(Some(leader)),
    }
}
