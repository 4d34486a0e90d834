//! The requests to the metadata leader, and the client with which any node sends them.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::JoinToken;
use heliograph_transport::{Lane, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    metadata::{MetadataCommand, MetadataOutcome, group_ids::METADATA_GROUP},
    replication::{
        membership::Membership,
        raft::{EntryResponse, ProposeError},
        replicas::Replicas,
    },
    rpc::{self, Call, Request},
};

/// Timeout for one request to a peer.
pub(super) const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes to try when looking for the metadata leader. The value is one more than
/// the size of the largest metadata group.
const MAX_ATTEMPTS: usize = 8;

/// The result of a request to the metadata leader, such as proposing a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProposeResult<T = MetadataOutcome> {
    /// The command was applied with this outcome.
    Applied(T),
    /// The command was not applied, because no leader could be reached.
    NotApplied,
    /// The command may or may not have been applied.
    Unknown,
}

/// The reason why a node did not return the outcome of a metadata command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum MetadataError {
    /// The node is not the metadata leader. Contains the leader's id, if known.
    NotLeader(Option<NodeId>),
    /// Like `NotLeader`, with the leader's peer address. A joining node may have only the addresses
    /// of the initial members.
    LeaderAt(NodeId, String),
    /// The command was proposed, and its outcome is unknown.
    Unknown,
}

/// Proposes a metadata command.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProposeMetadata {
    /// The command, encoded as in the metadata log.
    pub(crate) command: Bytes,
}

impl Request for ProposeMetadata {
    const NAME: &str = "ProposeMetadata";
    type Handler = MetadataClient;
    type Response = Result<MetadataOutcome, MetadataError>;

    async fn handle(self, client: &MetadataClient, call: Call) -> Option<Self::Response> {
        // Decode the command first, so that invalid bytes never enter the log.
        let command = MetadataCommand::decode(&self.command)?;
        let topology = client.membership.topology();
        let member = topology.as_ref().and_then(|topology| topology.member(call.from));
        if topology.is_some() && !member.is_some_and(|member| member.admitted) {
            // Reject the command, because only a node that has joined the cluster may propose
            // commands. An invitation is not enough.
            return Some(Ok(MetadataOutcome::NotAdmitted(call.from)));
        }
        Some(client.propose_locally(&command).await)
    }
}

/// Requests admission to the cluster.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Join {
    /// The id of the caller's data directory.
    #[serde(with = "serde_bytes")]
    pub(crate) storage_id: [u8; 16],
    /// The caller's single-use join token.
    pub(crate) token: Option<JoinToken>,
}

/// The metadata leader's decision about a [`Join`] request.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum JoinDecision {
    /// The caller is a member, and must use this incarnation for its metadata replica.
    Joined {
        metadata_incarnation: u32,
    },
    Rejected(MetadataOutcome),
}

impl Request for Join {
    const NAME: &str = "Join";
    type Handler = MetadataClient;
    type Response = Result<JoinDecision, MetadataError>;

    async fn handle(self, client: &MetadataClient, call: Call) -> Option<Self::Response> {
        // Using the local metadata is safe even if it is out of date. The `Admit` command would
        // then carry an old generation number (incarnation) for the node, and the metadata state
        // machine would reject the command.
        let Some(topology) = client.membership.topology() else {
            return Some(Err(MetadataError::NotLeader(None)));
        };
        let (node, storage_id) = (call.from, Some(self.storage_id));
        let incarnation = topology.member(node).map_or(0, |member| member.incarnation);
        let token_hash = self.token.map(|token| token.hash());
        let command = MetadataCommand::Admit { node, incarnation, storage_id, token_hash };
        Some(match client.propose_locally(&command).await {
            Ok(MetadataOutcome::Done) => {
                let replica = client.membership.topology()?.metadata.replica_of(node)?;
                Ok(JoinDecision::Joined { metadata_incarnation: replica.incarnation })
            }
            Ok(outcome) => Ok(JoinDecision::Rejected(outcome)),
            Err(MetadataError::NotLeader(Some(leader))) => Err(match topology.member(leader) {
                Some(member) => MetadataError::LeaderAt(leader, member.address.clone()),
                None => MetadataError::NotLeader(Some(leader)),
            }),
            Err(error) => Err(error),
        })
    }
}

component! {
    /// Finds the metadata leader and sends it requests.
    pub(crate) struct MetadataClient {
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
    }
}

impl MetadataClient {
    /// Sends `command` to the metadata leader. Retries may apply the command more than once.
    pub(crate) async fn propose(
        &self,
        command: &MetadataCommand,
        deadline: Instant,
    ) -> ProposeResult {
        self.call_leader(ProposeMetadata { command: command.encode() }, deadline).await
    }

    /// Sends a request to the metadata leader, which may be this node, and follows redirects.
    pub(crate) async fn call_leader<T, R>(&self, request: R, deadline: Instant) -> ProposeResult<T>
    where
        R: Request<Handler = Self, Response = Result<T, MetadataError>> + Clone,
    {
        let mut next = self
            .replicas
            .group(METADATA_GROUP)
            .and_then(|metadata| metadata.current_leadership().leader);
        let mut others = self.membership.peers();
        // Try silent nodes last, because a call to one of them can take the whole timeout.
        others.sort_by_cached_key(|(node, _)| self.membership.detector.lock().is_suspected(*node));
        let mut others = others.into_iter().map(|(node, _)| node);
        let (network, mut failure) = (&*self.membership.network, ProposeResult::NotApplied);
        for _ in 0..MAX_ATTEMPTS {
            let Some(node) = next.take().or_else(|| others.next()) else { break };
            let (to, attempt_deadline) =
                ((node, Lane::Urgent), deadline.min(Instant::now() + RPC_TIMEOUT));
            match rpc::call(network, self, to, request.clone(), attempt_deadline).await {
                Ok(Ok(response)) => return ProposeResult::Applied(response),
                Ok(Err(MetadataError::NotLeader(hint))) => next = hint.filter(|hint| *hint != node),
                Ok(Err(MetadataError::LeaderAt(leader, address))) => {
                    self.membership.add_discovered_peer(leader, address);
                    next = Some(leader).filter(|leader| *leader != node);
                }
                Err(error) if error.is_unprocessed() => {}
                // The node may have processed the request. Retrying on another node is still safe,
                // because all requests to the metadata leader are idempotent.
                Ok(Err(MetadataError::Unknown)) | Err(_) => failure = ProposeResult::Unknown,
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        failure
    }

    /// Proposes a command on the local metadata replica.
    async fn propose_locally(
        &self,
        command: &MetadataCommand,
    ) -> Result<MetadataOutcome, MetadataError> {
        let metadata = self.replicas.group(METADATA_GROUP).ok_or(MetadataError::NotLeader(None))?;
        match metadata.propose(command.encode()).await {
            Ok(EntryResponse::Meta(outcome)) => Ok(outcome),
            Ok(EntryResponse::None | EntryResponse::Shard(_)) => {
                rpc::report_protocol_error(ProposeMetadata::NAME, "unexpected command outcome");
                Err(MetadataError::Unknown)
            }
            Err(ProposeError::NotLeader) => {
                Err(MetadataError::NotLeader(metadata.current_leadership().leader))
            }
            Err(_) => Err(MetadataError::Unknown),
        }
    }
}
