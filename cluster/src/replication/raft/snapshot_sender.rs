//! Sends a snapshot to a follower, with several chunks in flight.
//!
//! After an error, openraft starts the transfer again. The follower then reports how much it has
//! stored, and the transfer resumes there. [`super::snapshot_receiver`] is the other side.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use heliograph_storage::{GroupId, SnapshotInfo, SnapshotStore};
use heliograph_transport::{CallError, Lane, Network, NodeId};
use openraft::errors::Unreachable;
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{
    log_hold::LogHolds,
    rollback_gate::ReplicaGate,
    rpc::{
        self, RpcKind, RpcTarget, SnapshotBegin, SnapshotChunk, SnapshotEnd, SnapshotOffset,
        SnapshotResponse,
    },
    types::{TypeConfig, Vote, incarnation_of, node_of},
};
use crate::{
    metadata::group_ids::METADATA_GROUP,
    replication::catch_up::{CatchUpLimiter, ChunkPermit},
    runtime::spawn_blocking,
};

/// Size of a snapshot chunk. 512 KiB is 1/8 of a transport frame and takes 50 ms at 10 MB/s, far
/// below any deadline.
const CHUNK_BYTES: usize = 512 * 1024;
/// Timeout for sending one snapshot chunk. The smallest window needs that long at 100 KiB/s.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);
/// The lowest rate at which a follower is assumed to verify and install a snapshot. The timeout of
/// the last request grows at this rate, because the whole snapshot is sent again after a timeout.
const MIN_INSTALL_BYTES_PER_SECOND: u64 = 2 * 1024 * 1024;
/// Delay before a request is repeated because the send queue was full. A fast link sends a few
/// chunks in this time.
const OVERLOAD_BACKOFF: Duration = Duration::from_millis(50);

type SendError = Unreachable<TypeConfig>;

component! {
    /// The state that the snapshot transfers of all groups on a node share.
    pub(crate) struct SnapshotTransfers {
        limiter: Arc<CatchUpLimiter>,
        max_concurrent: usize,
    } state {
        /// Limits the number of concurrent transfers to each peer that run at full speed. A group
        /// may need a transfer to regain its quorum, so a dead or slow peer must not delay the
        /// other peers.
        full_speed: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
        /// Limits the number of concurrent transfers under a rate limit. They can take hours, so
        /// they must not keep the other transfers waiting.
        rate_limited: Arc<Semaphore> = Arc::new(Semaphore::new(*max_concurrent)),
    }
}

impl SnapshotTransfers {
    /// Waits until the snapshot of `group` may be sent to `peer`.
    pub(super) async fn wait_for_turn(&self, group: GroupId, peer: NodeId) -> OwnedSemaphorePermit {
        // The metadata is small, and a node cannot route requests without it.
        let turns = if group != METADATA_GROUP && self.limiter.is_limited(peer) {
            Arc::clone(&self.rate_limited)
        } else {
            let new_turns = || Arc::new(Semaphore::new(self.max_concurrent));
            Arc::clone(self.full_speed.lock().entry(peer).or_insert_with(new_turns))
        };
        turns.acquire_owned().await.expect("the semaphore is never closed")
    }
}

/// Sends one group's snapshot to one replica.
pub(super) struct SnapshotSender<'a> {
    pub(super) network: &'a dyn Network,
    pub(super) snapshots: &'a Arc<SnapshotStore>,
    pub(super) transfers: &'a SnapshotTransfers,
    pub(super) holds: &'a LogHolds,
    pub(super) disk_stalled: &'a AtomicBool,
    pub(super) gate: &'a ReplicaGate,
    /// The Raft id of the receiving replica.
    pub(super) replica: u64,
    pub(super) info: &'a SnapshotInfo,
}

impl SnapshotSender<'_> {
    /// Sends the snapshot and makes the replica install it.
    ///
    /// A newer snapshot may replace this one while the transfer waits for its turn. The call then
    /// fails, and keeps the turn in `kept_turn` for openraft's attempt with the newer snapshot.
    pub(super) async fn send(
        &self,
        vote: Vote,
        kept_turn: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<SnapshotResponse, SendError> {
        let SnapshotInfo { group, applied, bytes, .. } = self.info;
        let turn = match kept_turn.take() {
            Some(turn) => turn,
            None => self.transfers.wait_for_turn(*group, node_of(self.replica)).await,
        };
        if self.snapshots.current(*group).as_ref() != Some(self.info) {
            *kept_turn = Some(turn);
            return Err(SendError::from_string("a newer snapshot has replaced the snapshot"));
        }
        let begin = SnapshotBegin { vote, applied: applied.clone(), bytes: *bytes };
        let SnapshotOffset(start) =
            self.call(RpcKind::SnapshotBegin, begin, 0, CHUNK_TIMEOUT).await?;
        // Chunks are read one after another, and their permits limit how many are in flight.
        stream::iter((start..*bytes).step_by(CHUNK_BYTES))
            .then(|offset| self.read_chunk(offset))
            .map(|chunk| async move { self.send_chunk(chunk?).await })
            .buffer_unordered(usize::MAX)
            .boxed()
            .try_collect::<()>()
            .await?;
        let timeout = install_timeout(*bytes);
        self.holds.renew(self.replica, timeout);
        let end = SnapshotEnd { vote, applied: applied.clone() };
        self.call(RpcKind::SnapshotEnd, end, 0, timeout).await
    }

    /// Waits until the chunk at `offset` may be sent, and then reads it.
    async fn read_chunk(&self, offset: u64) -> Result<OutgoingChunk<'_>, SendError> {
        let bytes = (self.info.bytes - offset).min(CHUNK_BYTES as u64) as usize;
        let permit = self.transfers.limiter.acquire(node_of(self.replica), bytes).await;
        let (snapshots, info) = (Arc::clone(self.snapshots), self.info.clone());
        let chunk = spawn_blocking(move || snapshots.read_chunk(&info, offset, bytes)).await;
        let chunk = chunk.map_err(|error| SendError::new(&error))?;
        self.holds.renew(self.replica, CHUNK_TIMEOUT);
        let request = SnapshotChunk { applied: self.info.applied.clone(), offset, chunk };
        Ok(OutgoingChunk { request, permit })
    }

    async fn send_chunk(&self, chunk: OutgoingChunk<'_>) -> Result<(), SendError> {
        let OutgoingChunk { request, permit } = chunk;
        let (offset, bytes) = (request.offset, request.chunk.len());
        let SnapshotOffset(stored) =
            self.call(RpcKind::SnapshotChunk, request, bytes, CHUNK_TIMEOUT).await?;
        if stored < offset + bytes as u64 {
            return Err(SendError::from_string("the peer rejected a snapshot chunk"));
        }
        permit.delivered();
        Ok(())
    }

    /// Sends a request on the bulk lane, and repeats it while the lane's queue is full.
    async fn call<A: DeserializeOwned>(
        &self,
        kind: RpcKind,
        request: impl Serialize,
        size_hint: usize,
        timeout: Duration,
    ) -> Result<A, SendError> {
        let peer = node_of(self.replica);
        if self.disk_stalled.load(Ordering::SeqCst) || !self.gate.allows(peer) {
            return Err(SendError::from_string("the local disk is stalled or not yet checked"));
        }
        let target =
            RpcTarget { group: self.info.group, incarnation: incarnation_of(self.replica) };
        let encoded = rpc::encode_request(kind, target, &request, size_hint);
        drop(request);
        let deadline = Instant::now() + timeout;
        let response = loop {
            match self.network.call(peer, Lane::Bulk, encoded.clone(), deadline).await {
                Err(CallError::Overloaded(_)) if Instant::now() + OVERLOAD_BACKOFF < deadline => {}
                result => break result.map_err(|error| SendError::new(&error))?,
            }
            tokio::time::sleep(OVERLOAD_BACKOFF).await;
        };
        rpc::decode(&response).ok_or_else(|| SendError::from_string("cannot decode the response"))
    }
}

/// A chunk that has been read and may be sent.
struct OutgoingChunk<'a> {
    request: SnapshotChunk,
    permit: ChunkPermit<'a>,
}

/// Returns the time that a follower may take to verify and install a snapshot of this size.
fn install_timeout(bytes: u64) -> Duration {
    CHUNK_TIMEOUT + Duration::from_secs(bytes / MIN_INSTALL_BYTES_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_snapshot_gets_more_time_for_its_installation() {
        assert_eq!([0, 1 << 30].map(|bytes| install_timeout(bytes).as_secs()), [20, 532]);
    }
}
