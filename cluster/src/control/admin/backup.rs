//! Takes a consistent set of Raft group snapshots for a backup, and serves the snapshots in chunks.
//!
//! Entities (named sets of rows, such as accounts) send messages to entities in other shards. The
//! snapshots are consistent if the sending shard has a record of every such message that a
//! receiving shard contains. Such a set of snapshots is called a *cut*. Taking it needs three
//! steps:
//!
//! 1. Every shard leader pauses its outbox, the queue of messages to other shards.
//! 2. Every leader freezes its group's state, which fixes the contents of the snapshot.
//! 3. Every shard leader resumes its outbox and reports whether it stayed paused the whole time.
//!
//! The steps are repeated if a leader changed, a shard was split, or a slow disk made the pause
//! expire. The snapshots are written to disk afterward, while the shards send messages again.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, BackupSnapshot, BlobChunkRef, PendingSnapshot};
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{Lane, NodeId};
use tokio::time::Instant;

use super::{
    LEADER_RETRY_BACKOFF,
    client::AdminClient,
    handler::AdminHandler,
    snapshots::{
        Freeze, GetShardCount, HasBlobRow, PauseOutbox, ReadSnapshot, ResumeOutbox,
        WaitForSnapshot, WaitUntilIdle,
    },
};
use crate::{
    metadata::group_ids::{METADATA_GROUP, group_of, shard_of},
    model::ShardId,
    replication::{
        blobs::{BlobLocation, BlobReadError, BlobReader},
        shard::backup_barrier::BARRIER_TTL,
    },
    rpc::Request,
};

/// Maximum number of attempts to take snapshots of all shards that are consistent with each other.
const MAX_CUT_ATTEMPTS: usize = 5;
/// Maximum time to wait for a group to have a leader. Allows for a few elections.
const LEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which an unfinished read of a blob chunk also asks the leader whether the blob still
/// exists. Most reads finish sooner.
const BLOB_ROW_CHECK_DELAY: Duration = Duration::from_millis(200);

/// Makes the leaders of all Raft groups start backup snapshots that are consistent with each other.
pub(super) async fn start_backup(
    client: &AdminClient,
    deadline: Instant,
) -> Result<Vec<PendingSnapshot>, AdminError> {
    client.topology()?;
    for _ in 0..MAX_CUT_ATTEMPTS {
        let shard_count = stable_shard_count(client, deadline).await?;
        let shards: Vec<GroupId> = (0..shard_count).map(ShardId).map(group_of).collect();
        let groups: Vec<GroupId> =
            std::iter::once(METADATA_GROUP).chain(shards.iter().copied()).collect();
        wait_until_idle(client, &groups, deadline).await?;
        let paused = call_leaders(client, &shards, |group| PauseOutbox { group }, deadline).await;
        let barrier_deadline = deadline.min(Instant::now() + BARRIER_TTL);
        let frozen = match &paused {
            Ok(_) => {
                call_leaders(client, &groups, |group| Freeze { group }, barrier_deadline).await
            }
            Err(error) => Err(error.clone()),
        };
        // Resume the messages between shards even after an error, so that they are delayed no
        // longer than necessary.
        let resumed =
            call_leaders(client, &shards, |group| ResumeOutbox { group }, barrier_deadline).await;
        paused?;
        if resumed.is_ok_and(|stayed_paused| !stayed_paused.contains(&false))
            && let Ok(cuts) = frozen
            && stable_shard_count(client, deadline).await? == shard_count
        {
            return Ok(cuts);
        }
        tracing::info!(
            "could not start the backup snapshots because of a leader change, a shard split or a timeout, \
             retrying"
        );
    }
    Err(AdminError::NoConsistentCut)
}

/// Waits until no split is creating a shard, and returns the number of shards.
///
/// The number comes from the metadata leader. If it is the same before and after a cut, the cut
/// does not mix shards from before and after a split.
async fn stable_shard_count(client: &AdminClient, deadline: Instant) -> Result<u16, AdminError> {
    while Instant::now() < deadline {
        let responses =
            call_leaders(client, &[METADATA_GROUP], |_| GetShardCount, deadline).await?;
        if let [Some(count)] = responses[..] {
            return Ok(count);
        }
        tokio::time::sleep(LEADER_RETRY_BACKOFF).await;
    }
    Err(AdminError::NoConsistentCut)
}

/// Waits until no group leader is writing a checkpoint or a snapshot.
///
/// A backup calls this before it pauses the messages between shards. Writing a snapshot can take
/// minutes, and the pause must not last that long.
async fn wait_until_idle(
    client: &AdminClient,
    groups: &[GroupId],
    deadline: Instant,
) -> Result<(), AdminError> {
    while Instant::now() < deadline {
        let responses =
            call_leaders(client, groups, |group| WaitUntilIdle { group }, deadline).await?;
        if !responses.contains(&false) {
            return Ok(());
        }
    }
    Err(AdminError::NoConsistentCut)
}

/// Sends a request to the leader of each group concurrently and collects the responses.
async fn call_leaders<R: Request<Handler = AdminHandler> + Clone>(
    client: &AdminClient,
    groups: &[GroupId],
    request: impl Fn(GroupId) -> R,
    deadline: Instant,
) -> Result<Vec<R::Response>, AdminError> {
    let deadline = deadline.min(Instant::now() + LEADER_TIMEOUT);
    let call = |&group| client.call_leader(group, Lane::Urgent, request(group), deadline);
    join_all(groups.iter().map(call)).await.into_iter().collect()
}

/// Waits until a started backup snapshot has been written, on whichever node writes it.
pub(super) async fn wait_for_snapshot(
    client: &AdminClient,
    cut: PendingSnapshot,
    deadline: Instant,
) -> Result<BackupSnapshot, AdminError> {
    client.topology()?;
    let (node, group) = (cut.node, cut.group);
    let written =
        client.call_node(NodeId(node), Lane::Bulk, WaitForSnapshot { cut }, deadline).await;
    let written = written.ok_or(AdminError::SnapshotGone { group, node })?;
    written.map_err(|reason| AdminError::SnapshotFailed { node, reason: reason.into() })
}

/// Reads a chunk of a backup snapshot from the node that stores it. The chunk is empty at the end
/// of the snapshot.
pub(super) async fn read_snapshot_chunk(
    client: &AdminClient,
    snapshot: BackupSnapshot,
    offset: u64,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    client.topology()?;
    let (node, group) = (snapshot.node, snapshot.group);
    let request = ReadSnapshot { snapshot, offset };
    let chunk = client.call_node(NodeId(node), Lane::Bulk, request, deadline).await;
    chunk.ok_or(AdminError::SnapshotGone { group, node })
}

/// Reads a blob chunk from any replica. The chunk is empty if the blob is no longer referenced.
///
/// A split after the backup's snapshots may have moved the blob to a shard that descends from
/// `group`. Those shards are searched too, because a restore treats the message of a missing blob as
/// acknowledged.
pub(super) async fn read_blob_chunk(
    client: &AdminClient,
    blobs: &BlobReader,
    BlobChunkRef { group, blob, chunk }: BlobChunkRef,
    deadline: Instant,
) -> Result<Bytes, AdminError> {
    client.topology()?;
    let id = hex::decode(&blob).ok().and_then(|id| id.try_into().ok());
    let (Some(id), Some(first)) = (id, shard_of(GroupId(group))) else { return Ok(Bytes::new()) };
    let mut searched = Vec::new();
    let mut next = Some(first);
    while let Some(shard) = next {
        let chunk_id = (shard, BlobId(id), chunk);
        if let Some(bytes) = read_from_shard(client, blobs, chunk_id, deadline).await? {
            return Ok(bytes);
        }
        searched.push(shard);
        let shard_count = stable_shard_count(client, deadline).await?;
        let topology = client.membership.topology().filter(|it| it.shard_count() >= shard_count);
        let topology = topology.ok_or(AdminError::BlobUnavailable(group))?;
        // A child always has a higher id than its parent.
        next = topology.shards().find(|child| {
            *child > shard && topology.parent_of(*child).is_some_and(|it| searched.contains(&it))
        });
    }
    Ok(Bytes::new())
}

/// Reads a blob chunk from one shard. Returns `None` if the shard does not reference the blob.
async fn read_from_shard(
    client: &AdminClient,
    blobs: &BlobReader,
    (shard, blob, chunk): (ShardId, BlobId, u32),
    deadline: Instant,
) -> Result<Option<Bytes>, AdminError> {
    let (location, group) = (BlobLocation::Group(group_of(shard)), group_of(shard).0);
    // While a replica is down, the read of a deleted blob is retried until the deadline.
    let has_row = async {
        tokio::time::sleep(BLOB_ROW_CHECK_DELAY).await;
        let request = HasBlobRow { group: group_of(shard), blob };
        client.call_leader(request.group, Lane::Urgent, request, deadline).await
    };
    let result = tokio::select! {
        biased; // Prefer the result of the read.
        result = blobs.read_chunk((location, blob, chunk), deadline, Some) => result,
        Ok(false) = has_row => Err(BlobReadError::NotFound),
    };
    match result {
        Ok(chunk) => Ok(Some(chunk)),
        Err(BlobReadError::NotFound) => Ok(None),
        // Every copy of the blob is lost, so fail the backup. Leaving the blob out would hide the
        // loss: a restore assumes that a message without its blob was acknowledged.
        Err(BlobReadError::Lost) => Err(AdminError::BlobLost(group)),
        // An operator accepted the loss of the blob after this backup's snapshot was taken, so the
        // snapshot still needs the blob. Fail this backup. The next backup will not need the blob.
        Err(BlobReadError::WrittenOff) => Err(AdminError::Conflict),
        Err(BlobReadError::Unavailable) => Err(AdminError::BlobUnavailable(group)),
    }
}
