//! Copies of groups, for backups: each a snapshot that the group's leader writes, and then its bytes, piece by
//! piece.
//!
//! All of a backup are of one cut: none tells of a message between entities of two shards that the other one
//! knows nothing of. So all leaders first hold such messages back, then freeze what they lead, and then say
//! whether they held back all the while; where one did not, since it was replaced or its disk was busy, all
//! begin anew. What was frozen is written afterwards, while messages go on.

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
    backup::barrier::BARRIER_TTL,
    blobs::{self, BlobReadError},
    metadata::group_ids::{METADATA_GROUP, group_of, shard_of},
    node::context::Context,
    raft::{RaftGroup, position, spawn_blocking},
    watch,
};

/// Bytes of a piece: half a frame. It goes by the bulk connection, which delays nobody.
const CHUNK_BYTES: usize = 2 * 1024 * 1024;
/// How often a cut is tried.
const MAX_CUT_ATTEMPTS: usize = 5;
/// How long a leader is looked for: a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Copies that a node writes at a time.
const MAX_CONCURRENT_WRITES: usize = 2;
/// How long a leader waits in one go until nobody writes a group's files.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Copies that leaders of this node write or have written, by group: the position, and what came of it.
#[derive(Debug)]
pub(crate) struct BackupSnapshots {
    started: Mutex<BTreeMap<GroupId, (String, WriteResult)>>,
    /// Of writing to this node's disk. Not those of snapshots for peers: a group whose rows stand still must not
    /// wait for a slow line.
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

/// Has the leaders of all groups begin copies of one cut.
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
        // Also where something went wrong: nobody shall wait longer than he must.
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
        tracing::info!("leaders changed while a backup was cut: all begin anew");
    }
    Err(AdminError::NoConsistentCut)
}

/// Waits until nobody writes the groups' files: a snapshot may take minutes, and nothing is held back for it.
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

/// Asks the leaders of all these groups at once.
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

/// The group, if this node leads it, and the term: a quorum said so after it was asked.
async fn confirm_leadership(
    context: &Context,
    group: u32,
    deadline: Instant,
) -> Option<(Arc<RaftGroup>, u64)> {
    let group = context.group(GroupId(group))?;
    let term = group.leased_term()?;
    // What a quorum agrees is committed now is applied here when this answers.
    let read_index = group.raft.ensure_linearizable(ReadPolicy::ReadIndex);
    timeout_at(deadline, read_index).await.ok()?.ok()?;
    (group.leased_term() == Some(term)).then_some((group, term))
}

fn shard_fence(group: &RaftGroup, term: u64) -> Option<Fence> {
    Some(Fence { shard: shard_of(group.id)?, term })
}

/// Waits a while until nobody writes the files of a group that this node leads; answers whether it is so.
pub(super) async fn wait_until_idle_local(context: &Context, group: u32) -> AdminResponse {
    let leader = context.group(GroupId(group)).filter(|group| group.leased_term().is_some());
    let Some(group) = leader else { return AdminResponse::NotLeader };
    let idle = tokio::time::timeout(IDLE_WAIT_TIMEOUT, group.state.write_lock()).await;
    AdminResponse::Idle(idle.is_ok())
}

/// Holds back what entities of a shard that this node leads tell those of others.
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
    // Nobody else led meanwhile.
    match confirm_leadership(context, group.id.0, deadline).await {
        Some((_, current_term)) if current_term == term => AdminResponse::OutboxPaused,
        _ => AdminResponse::NotLeader,
    }
}

/// Lets it go on.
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

/// Freezes a group that this node leads, and has it written.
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

/// Writes a copy: it says when the rows stand still, and later what came of it.
async fn write_snapshot(
    context: Arc<Context>,
    group: Arc<RaftGroup>,
    frozen_tx: oneshot::Sender<Bytes>,
    result_tx: watch::Sender<Option<AdminResponse>>,
) {
    let write_permits = &context.backup_snapshots.write_permits;
    let on_frozen = |applied| async move {
        // Who asked may have gone; then it is a snapshot like any other.
        let _ = frozen_tx.send(applied);
        write_permits.acquire().await
    };
    let response = match group.state.write_snapshot_with(on_frozen).await {
        Ok((meta, info)) => {
            let last_applied = meta.last_log_id.as_ref().map(position);
            let (term, index) =
                last_applied.map_or((0, 0), |last_applied| (last_applied.term, last_applied.index));
            // From here on somebody reads it: it stays when the next one is written.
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

/// Waits until a copy that was begun is written.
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

/// The same on the node that writes it.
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

/// Reads a piece of a copy, wherever it is kept; empty at its end.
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

/// Reads a piece of a copy on this node.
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

/// Reads a piece of a blob, from whoever has it; empty where nobody holds the blob any more.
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
        // A restore would take the missing blob for that of an acknowledged message.
        Err(BlobReadError::Lost) => Err(AdminError::BlobLost(group)),
        // The loss was accepted after this backup's snapshot was taken. The next backup succeeds.
        Err(BlobReadError::WrittenOff) => Err(AdminError::Conflict),
        Err(BlobReadError::Unavailable) => Err(AdminError::BlobUnavailable(group)),
    }
}
