//! Takes a consistent set of group snapshots for a backup, and serves the snapshots in chunks.
//!
//! The snapshots must form a consistent cut: no shard may contain an entity message that the
//! sending shard has no record of. The cut takes three steps:
//!
//! 1. Every shard leader pauses its outbox of messages to other shards.
//! 2. Every leader freezes its group's state.
//! 3. Every shard leader resumes its outbox and reports whether it stayed paused throughout.
//!
//! If a leader changed or a busy disk outlasted the pause, the cut is retried. The frozen state is
//! written to disk afterwards, while messages flow again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, BackupSnapshot, BlobChunkRef, PendingSnapshot};
use heliograph_storage::{BlobId, GroupId, SnapshotInfo};
use heliograph_transport::{Lane, NodeId};
use openraft::ReadPolicy;
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use super::{
    client::{call_leader, call_node},
    wire::{AdminRequest, AdminResponse},
};
use crate::{
    Fence,
    blobs::{self, BlobReadError},
    metadata::group_ids::{METADATA_GROUP, group_of, shard_of},
    node::context::Context,
    raft::{RaftGroup, position, spawn_blocking},
    shard::backup_barrier::BARRIER_TTL,
    watch,
};

/// Size of a snapshot chunk: half a transport frame. Chunks use the bulk connection, so they do not
/// delay other traffic.
const CHUNK_BYTES: usize = 2 * 1024 * 1024;
/// Maximum number of attempts to take a consistent cut across all shards.
const MAX_CUT_ATTEMPTS: usize = 5;
/// Maximum time to wait for a group to have a leader. Allows for a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of backup snapshots that a node writes at the same time.
const MAX_CONCURRENT_WRITES: usize = 2;
/// Maximum time that one `WaitUntilIdle` request waits for writes to a group's files to finish.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The backup snapshots that this node has started, with each group's applied position and result.
#[derive(Debug)]
pub(crate) struct BackupSnapshots {
    started: Mutex<BTreeMap<GroupId, (String, WriteResult)>>,
    /// Limits concurrent writes of backup snapshots. Snapshots for peers use a separate semaphore,
    /// so that a frozen group never waits for a slow network link.
    write_permits: Semaphore,
}

impl Default for BackupSnapshots {
    fn default() -> Self {
        Self { started: Mutex::default(), write_permits: Semaphore::new(MAX_CONCURRENT_WRITES) }
    }
}

type WriteResult = watch::Receiver<Option<AdminResponse>>;

fn snapshot_info(snapshot: &BackupSnapshot) -> Option<SnapshotInfo> {
    let applied = hex::decode(&snapshot.applied).ok()?.into();
    let group = GroupId(snapshot.group);
    Some(SnapshotInfo { group, id: snapshot.id, applied, bytes: snapshot.bytes })
}

/// Makes the leaders of all groups start snapshots that form a consistent cut.
pub(super) async fn start_backup(
    context: &Arc<Context>,
    deadline: Instant,
) -> Result<Vec<PendingSnapshot>, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    let shards: Vec<GroupId> = topology.shards().map(group_of).collect();
    let groups: Vec<GroupId> =
        std::iter::once(METADATA_GROUP).chain(shards.iter().copied()).collect();
    for _ in 0..MAX_CUT_ATTEMPTS {
        wait_until_idle(context, &groups, deadline).await?;
        let paused =
            call_leaders(context, &shards, |group| AdminRequest::PauseOutbox { group }, deadline)
                .await;
        let barrier_deadline = deadline.min(Instant::now() + BARRIER_TTL);
        let frozen = match &paused {
            Ok(_) => {
                call_leaders(
                    context,
                    &groups,
                    |group| AdminRequest::Freeze { group },
                    barrier_deadline,
                )
                .await
            }
            Err(error) => Err(error.clone()),
        };
        // Resume the outboxes even after an error, so that messages wait no longer than necessary.
        let resumed = call_leaders(
            context,
            &shards,
            |group| AdminRequest::ResumeOutbox { group },
            barrier_deadline,
        )
        .await;
        paused?;
        if resumed.is_ok_and(|responses| {
            responses.iter().all(|response| *response == AdminResponse::OutboxResumed(true))
        }) && let Ok(frozen) = frozen
        {
            let cuts = frozen.into_iter().map(|response| match response {
                AdminResponse::Frozen(cut) => Ok(cut),
                _ => Err(AdminError::NoConsistentCut),
            });
            return cuts.collect();
        }
        tracing::info!("backup cut was interrupted by a leader change or timeout, retrying");
    }
    Err(AdminError::NoConsistentCut)
}

/// Waits until no leader is writing its group's files. A running snapshot can take minutes, and
/// outboxes must not be paused for that long.
async fn wait_until_idle(
    context: &Arc<Context>,
    groups: &[GroupId],
    deadline: Instant,
) -> Result<(), AdminError> {
    while Instant::now() < deadline {
        let responses =
            call_leaders(context, groups, |group| AdminRequest::WaitUntilIdle { group }, deadline)
                .await?;
        if responses.iter().all(|response| *response == AdminResponse::Idle(true)) {
            return Ok(());
        }
    }
    Err(AdminError::NoConsistentCut)
}

/// Sends a request to the leader of each group concurrently and collects the responses.
async fn call_leaders(
    context: &Arc<Context>,
    groups: &[GroupId],
    request: impl Fn(u32) -> AdminRequest,
    deadline: Instant,
) -> Result<Vec<AdminResponse>, AdminError> {
    let deadline = deadline.min(Instant::now() + LEADER_TIMEOUT);
    let calls = groups.iter().map(|group| {
        let request = request(group.0);
        async move {
            let response = call_leader(context, *group, Lane::Urgent, &request, deadline).await;
            response.ok_or(AdminError::GroupWithoutLeader(group.0))
        }
    });
    join_all(calls).await.into_iter().collect()
}

/// Confirms with a quorum that this node leads the group. Returns the group and the term.
async fn confirm_leadership(
    context: &Context,
    group: u32,
    deadline: Instant,
) -> Option<(Arc<RaftGroup>, u64)> {
    let group = context.group(GroupId(group))?;
    let term = group.leased_term()?;
    // Once the read index resolves, this replica has applied every entry committed before the call.
    let read_index = group.raft.ensure_linearizable(ReadPolicy::ReadIndex);
    timeout_at(deadline, read_index).await.ok()?.ok()?;
    (group.leased_term() == Some(term)).then_some((group, term))
}

fn shard_fence(group: &RaftGroup, term: u64) -> Option<Fence> {
    Some(Fence { shard: shard_of(group.id)?, term })
}

/// Waits up to `IDLE_WAIT_TIMEOUT` for writes to the files of a group that this node leads to
/// finish. The response reports whether they did.
pub(super) async fn wait_until_idle_local(context: &Context, group: u32) -> AdminResponse {
    let leader = context.group(GroupId(group)).filter(|group| group.leased_term().is_some());
    let Some(group) = leader else { return AdminResponse::NotLeader };
    let idle = tokio::time::timeout(IDLE_WAIT_TIMEOUT, group.state.write_lock()).await;
    AdminResponse::Idle(idle.is_ok())
}

/// Pauses the entity messages that a shard led by this node sends to other shards.
pub(super) async fn pause_outbox_local(
    context: &Context,
    group: u32,
    deadline: Instant,
) -> AdminResponse {
    let Some((group, term)) = confirm_leadership(context, group, deadline).await else {
        return AdminResponse::NotLeader;
    };
    match shard_fence(&group, term) {
        Some(fence) => context.backup_barrier.acquire(fence, Instant::now()),
        None => return AdminResponse::NotLeader,
    }
    // Confirm that no other node became leader while the outbox was being paused.
    match confirm_leadership(context, group.id.0, deadline).await {
        Some((_, current_term)) if current_term == term => AdminResponse::OutboxPaused,
        _ => AdminResponse::NotLeader,
    }
}

/// Resumes the outbox of a shard that this node leads. The response reports whether the outbox was
/// still paused.
pub(super) async fn resume_outbox_local(
    context: &Context,
    group: u32,
    deadline: Instant,
) -> AdminResponse {
    let Some((group, term)) = confirm_leadership(context, group, deadline).await else {
        return AdminResponse::NotLeader;
    };
    let was_paused = shard_fence(&group, term)
        .is_some_and(|fence| context.backup_barrier.release(fence, Instant::now()));
    AdminResponse::OutboxResumed(was_paused)
}

/// Freezes the state of a group that this node leads and starts writing it as a snapshot.
pub(super) async fn freeze_local(
    context: &Arc<Context>,
    group: u32,
    deadline: Instant,
) -> Option<AdminResponse> {
    let Some((group, _)) = confirm_leadership(context, group, deadline).await else {
        return Some(AdminResponse::NotLeader);
    };
    let (id, node) = (group.id, context.local_id().0);
    let (frozen_tx, frozen_rx) = oneshot::channel();
    let result_tx = watch::Sender::new(None);
    let result_rx = result_tx.subscribe();
    tokio::spawn(write_snapshot(Arc::clone(context), group, frozen_tx, result_tx));
    let applied = hex::encode(timeout_at(deadline, frozen_rx).await.ok()?.ok()?);
    context.backup_snapshots.started.lock().insert(id, (applied.clone(), result_rx));
    Some(AdminResponse::Frozen(PendingSnapshot { group: id.0, node, applied }))
}

/// Writes a backup snapshot. Sends the applied position on `frozen_tx` once the state is frozen,
/// and the result on `result_tx` at the end.
async fn write_snapshot(
    context: Arc<Context>,
    group: Arc<RaftGroup>,
    frozen_tx: oneshot::Sender<Bytes>,
    result_tx: watch::Sender<Option<AdminResponse>>,
) {
    let write_permits = &context.backup_snapshots.write_permits;
    let on_frozen = |applied| async move {
        // If the requester is gone, the snapshot is still written and serves as a regular snapshot.
        let _ = frozen_tx.send(applied);
        write_permits.acquire().await
    };
    let response = match group.state.write_snapshot_with(on_frozen).await {
        Ok((meta, info)) => {
            let last_applied = meta.last_log_id.as_ref().map(position);
            let (term, index) =
                last_applied.map_or((0, 0), |last_applied| (last_applied.term, last_applied.index));
            // Reading one byte pins the snapshot, so that the next snapshot does not delete it.
            let (snapshots, pinned) = (Arc::clone(&context.stores.snapshots), info.clone());
            let _ = spawn_blocking(move || snapshots.read_chunk(&pinned, 0, 1)).await;
            AdminResponse::SnapshotWritten(BackupSnapshot {
                group: info.group.0,
                node: context.local_id().0,
                id: info.id,
                term,
                index,
                applied: hex::encode(&info.applied),
                bytes: info.bytes,
            })
        }
        Err(error) => AdminResponse::SnapshotFailed(error.to_string()),
    };
    result_tx.send_replace(Some(response));
}

/// Waits until a started backup snapshot has been written, on whichever node writes it.
pub(super) async fn wait_for_snapshot(
    context: &Arc<Context>,
    cut: PendingSnapshot,
    deadline: Instant,
) -> Result<BackupSnapshot, AdminError> {
    let (node, group) = (cut.node, cut.group);
    match call_node(
        context,
        NodeId(node),
        Lane::Bulk,
        &AdminRequest::WaitForSnapshot { cut },
        deadline,
    )
    .await
    {
        Some(AdminResponse::SnapshotWritten(snapshot)) => Ok(snapshot),
        Some(AdminResponse::SnapshotFailed(reason)) => {
            Err(AdminError::SnapshotFailed { node, reason: reason.into() })
        }
        _ => Err(AdminError::SnapshotGone { group, node }),
    }
}

/// Waits until this node has finished writing a backup snapshot.
pub(super) async fn wait_for_snapshot_local(
    context: &Context,
    cut: &PendingSnapshot,
    deadline: Instant,
) -> Option<AdminResponse> {
    let entry = context.backup_snapshots.started.lock().get(&GroupId(cut.group)).cloned();
    let Some((_, mut result_rx)) = entry.filter(|(applied, _)| *applied == cut.applied) else {
        return Some(AdminResponse::SnapshotNotFound);
    };
    timeout_at(deadline, result_rx.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
}

/// Reads a chunk of a backup snapshot from the node that stores it. The chunk is empty at the end
/// of the snapshot.
pub(super) async fn read_snapshot_chunk(
    context: &Arc<Context>,
    snapshot: BackupSnapshot,
    offset: u64,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    let (node, group) = (snapshot.node, snapshot.group);
    let request = AdminRequest::ReadChunk { snapshot, offset };
    match call_node(context, NodeId(node), Lane::Bulk, &request, deadline).await {
        Some(AdminResponse::Chunk(bytes)) => Ok(bytes.into_vec().into()),
        _ => Err(AdminError::SnapshotGone { group, node }),
    }
}

/// Reads a chunk of a backup snapshot that is stored on this node.
pub(super) async fn read_snapshot_chunk_local(
    context: &Context,
    snapshot: &BackupSnapshot,
    offset: u64,
) -> AdminResponse {
    let Some(info) = snapshot_info(snapshot) else { return AdminResponse::SnapshotNotFound };
    let snapshots = Arc::clone(&context.stores.snapshots);
    let result = spawn_blocking(move || snapshots.read_chunk(&info, offset, CHUNK_BYTES)).await;
    result.map_or(AdminResponse::SnapshotNotFound, |bytes| {
        AdminResponse::Chunk(ByteBuf::from(bytes.to_vec()))
    })
}

/// Reads a blob chunk from any replica. The chunk is empty if the blob is no longer referenced.
pub(super) async fn read_blob_chunk(
    context: &Context,
    BlobChunkRef { group, blob, chunk }: BlobChunkRef,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    let id = hex::decode(&blob).ok().and_then(|id| id.try_into().ok());
    let Some(id) = id else { return Ok(Bytes::new()) };
    match blobs::read_chunk(context, (GroupId(group), BlobId(id), chunk), deadline, Some).await {
        Ok(chunk) => Ok(chunk),
        Err(BlobReadError::NotFound) => Ok(Bytes::new()),
        // Fail the backup, because a restore would treat the missing blob's message as
        // acknowledged.
        Err(BlobReadError::Lost) => Err(AdminError::BlobLost(group)),
        // The loss was accepted after this backup's snapshot was taken. The next backup succeeds.
        Err(BlobReadError::WrittenOff) => Err(AdminError::Conflict),
        Err(BlobReadError::Unavailable) => Err(AdminError::BlobUnavailable(group)),
    }
}
