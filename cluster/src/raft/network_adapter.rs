//! openraft's network over [`Network`].

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture, stream::BoxStream};
use heliograph_storage::{GroupId, SnapshotInfo, SnapshotStore};
use heliograph_transport::{CallError, Lane, Network, NodeId};
use openraft::{
    EntryPayload, RaftNetworkFactory, RaftNetworkV2, Snapshot,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, stream_append_sequential},
    raft::StreamAppendResult,
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    acquaintance::{FollowerProgress, last_log_id, probe_request},
    bare_commits::piggyback_commits,
    confirmed::{FollowerAcks, RevertedReplicas},
    gate::ReplicaGate,
    offload::spawn_blocking,
    rpc::{
        self, AppendRequest, AppendResponse, RpcKind, RpcTarget, SnapshotBegin, SnapshotChunk,
        SnapshotEnd, SnapshotOffset, SnapshotResponse, TransferRequest, TransferResponse,
        VoteRequest, VoteResponse,
    },
    types::{CommittedLeaderId, Payload, TypeConfig, Vote, incarnation_of, node_of},
};
use crate::groups::METADATA_GROUP;

/// Bytes of a snapshot in one call. 512 KiB: an eighth of a frame; at 10 MB/s a chunk takes 50 ms,
/// far below any deadline.
const CHUNK_BYTES: usize = 512 * 1024;
/// How long one chunk may take. Generous: the bulk connection delays nobody.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// What a peer takes in of one group at least, in bytes a second. What is not answered in its time is
/// sent again, whole: with a heartbeat's time for a mebibyte a follower that is told much by all
/// groups at once, or whose disk is slow, was told it twice. 512 KiB: 16 groups are 8 MiB.
const MIN_PEER_BYTES_PER_SECOND: u64 = 512 * 1024;

/// Makes one group's clients to its peers.
#[derive(Clone)]
pub(crate) struct GroupNetworkFactory {
    pub(crate) network: Arc<dyn Network>,
    pub(crate) group: GroupId,
    pub(crate) snapshots: Arc<dyn SnapshotStore>,
    /// How many snapshots the node may send at a time.
    pub(crate) snapshot_permits: Arc<Semaphore>,
    pub(crate) follower_acks: Arc<FollowerAcks>,
    pub(crate) reverted: Arc<RevertedReplicas>,
    /// While this is set, the group neither sends nor serves RPCs.
    pub(crate) disk_stalled: Arc<AtomicBool>,
    pub(crate) gate: ReplicaGate,
}

impl RaftNetworkFactory<TypeConfig> for GroupNetworkFactory {
    type Network = GroupClient;

    async fn new_client(&mut self, target: u64, _node: &openraft::EmptyNode) -> GroupClient {
        GroupClient {
            factory: self.clone(),
            replica: target,
            target: node_of(target),
            incarnation: incarnation_of(target),
            progress: FollowerProgress::default(),
        }
    }
}

/// One group's client to one peer.
pub(crate) struct GroupClient {
    factory: GroupNetworkFactory,
    /// Its Raft id.
    replica: u64,
    target: NodeId,
    incarnation: u32,
    progress: FollowerProgress,
}

type GroupSnapshot = Snapshot<CommittedLeaderId, u64, openraft::EmptyNode, SnapshotInfo>;

fn rpc_error(error: &CallError) -> RPCError<TypeConfig> {
    match error {
        // The peer may have acted; Raft repeats and the peer recognises what it has.
        CallError::DeadlineExceeded(_) => NetworkError::new(error).into(),
        // Everything else calls for a pause.
        _ => Unreachable::new(error).into(),
    }
}

/// How long a peer may take for the bytes alone.
fn transfer_timeout(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / MIN_PEER_BYTES_PER_SECOND)
}

fn payload_bytes(payload: &Payload) -> usize {
    match payload {
        EntryPayload::Normal(data) => data.0.len(),
        _ => 0,
    }
}

fn decode_error() -> RPCError<TypeConfig> {
    Unreachable::from_string("the peer's answer is of a version this build does not know").into()
}

fn streaming_error(error: RPCError<TypeConfig>) -> StreamingError<TypeConfig> {
    match error {
        RPCError::Timeout(error) => error.into(),
        RPCError::Unreachable(error) => error.into(),
        RPCError::Network(error) => error.into(),
        RPCError::RemoteError(error) => match error.source {},
    }
}

impl GroupClient {
    async fn call<A: DeserializeOwned>(
        &self,
        lane: Lane,
        kind: RpcKind,
        request: &impl Serialize,
        size_hint: usize,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        if self.factory.disk_stalled.load(Ordering::SeqCst) {
            return Err(Unreachable::from_string("the local disk is stalled").into());
        }
        if !self.factory.gate.allows(self.factory.network.as_ref(), self.target) {
            let reason = "the peer has not confirmed this node's progress counter";
            return Err(Unreachable::from_string(reason).into());
        }
        let target = RpcTarget { group: self.factory.group, incarnation: self.incarnation };
        let request = rpc::encode_request(kind, target, request, size_hint);
        let deadline = Instant::now() + timeout;
        let response = self.factory.network.call(self.target, lane, request, deadline).await;
        let response = response.map_err(|error| rpc_error(&error))?;
        rpc::decode(&response).ok_or_else(decode_error)
    }

    async fn append(
        &self,
        request: &AppendRequest,
        bytes: usize,
        option: &RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        let timeout = option.hard_ttl() + transfer_timeout(bytes);
        self.call(self.shared_lane(), RpcKind::Append, request, bytes, timeout).await
    }

    /// The answer to a request, where questions without its entries give it: the peer has them all,
    /// or lacks what they follow on.
    async fn probe(
        &self,
        request: &AppendRequest,
        option: &RPCOption,
    ) -> Result<Option<AppendResponse>, RPCError<TypeConfig>> {
        if let Some(last) = last_log_id(request) {
            let response = self.append(&probe_request(request, last), 0, option).await?;
            if !matches!(response, AppendResponse::Conflict) {
                return Ok(Some(response));
            }
        }
        let Some(previous) = request.prev_log_id else { return Ok(None) };
        let response = self.append(&probe_request(request, previous), 0, option).await?;
        Ok((!response.is_success()).then_some(response))
    }

    /// Whether the peer lacks what it had confirmed. An answer may be older than what was confirmed: it is
    /// asked once more.
    async fn is_reverted(
        &self,
        request: &AppendRequest,
        option: &RPCOption,
    ) -> Result<bool, RPCError<TypeConfig>> {
        let previous = request
            .prev_log_id
            .filter(|_| self.factory.follower_acks.has_acked(self.replica, request));
        let Some(previous) = previous else { return Ok(false) };
        let response = self.append(&probe_request(request, previous), 0, option).await?;
        Ok(matches!(response, AppendResponse::Conflict))
    }

    fn shared_lane(&self) -> Lane {
        Lane::Shared(self.factory.group.0)
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        info: &SnapshotInfo,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        // Whoever waits for long finds its snapshot replaced, and comes again with a newer one.
        let _permit = self.factory.snapshot_permits.acquire().await.expect("nobody closes it");
        let begin = SnapshotBegin { vote, applied: info.applied.clone(), bytes: info.bytes };
        let response = self.call_bulk(RpcKind::SnapshotBegin, &begin, 0);
        let SnapshotOffset(mut offset) = response.await?;
        while offset < info.bytes {
            let (snapshots, source) = (Arc::clone(&self.factory.snapshots), info.clone());
            let result =
                spawn_blocking(move || snapshots.read_chunk(&source, offset, CHUNK_BYTES)).await;
            let chunk: Bytes = result
                .map_err(|error| StreamingError::from(Unreachable::<TypeConfig>::new(&error)))?;
            let size_hint = chunk.len();
            let request = SnapshotChunk { applied: info.applied.clone(), offset, chunk };
            let SnapshotOffset(next) =
                self.call_bulk(RpcKind::SnapshotChunk, &request, size_hint).await?;
            if next <= offset {
                return Err(
                    Unreachable::<TypeConfig>::from_string("the peer refused a chunk").into()
                );
            }
            offset = next;
        }
        let end = SnapshotEnd { vote, applied: info.applied.clone() };
        self.call_bulk(RpcKind::SnapshotEnd, &end, 0).await
    }

    async fn call_bulk<A: DeserializeOwned>(
        &self,
        kind: RpcKind,
        request: &impl Serialize,
        size_hint: usize,
    ) -> Result<A, StreamingError<TypeConfig>> {
        let response = self.call(Lane::Bulk, kind, request, size_hint, CHUNK_TIMEOUT).await;
        response.map_err(streaming_error)
    }
}

type AppendResponses<'s> =
    BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl RaftNetworkV2<TypeConfig> for GroupClient {
    type SnapshotData = SnapshotInfo;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<TypeConfig>> {
        let bytes = rpc.entries.iter().map(|entry| payload_bytes(&entry.payload) + 32).sum();
        let probe_response = match self.progress.should_probe(&rpc, bytes) {
            true => self.probe(&rpc, &option).await?,
            false => None,
        };
        let response = match probe_response {
            Some(response) => response,
            None => self.append(&rpc, bytes, &option).await?,
        };
        self.progress.on_response(last_log_id(&rpc), &response);
        self.factory.follower_acks.on_response(self.replica, &rpc, &response);
        if matches!(response, AppendResponse::Conflict) && self.is_reverted(&rpc, &option).await? {
            self.factory.reverted.insert(self.factory.group, self.replica);
            let reason = "the peer lacks what it had confirmed: it is to begin anew";
            return Err(Unreachable::from_string(reason).into());
        }
        Ok(response)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        match self.factory.group {
            // Its followers act on what it commits.
            METADATA_GROUP => stream_append_sequential(self, input, option),
            _ => stream_append_sequential(self, piggyback_commits(input), option),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError<TypeConfig>> {
        self.call(Lane::Urgent, RpcKind::Vote, &rpc, 0, option.hard_ttl()).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError<TypeConfig>> {
        self.call(Lane::Urgent, RpcKind::PreVote, &rpc, 0, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: GroupSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<TypeConfig>> {
        tokio::select! {
            biased; // a closed replication must not send one more chunk
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, &snapshot.snapshot) => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferRequest,
        option: RPCOption,
    ) -> Result<TransferResponse, RPCError<TypeConfig>> {
        self.call(Lane::Urgent, RpcKind::TransferLeader, &req, 0, option.hard_ttl()).await
    }
}

#[cfg(test)]
#[path = "network_adapter_test.rs"]
mod tests;
