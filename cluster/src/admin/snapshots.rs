//! The part of a backup that runs on the leader of each group.
//!
//! [`super::backup`] explains the steps.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::admin::{BackupSnapshot, PendingSnapshot};
use heliograph_storage::{GroupId, SnapshotInfo};
use heliograph_tasks::Supervisor;
use openraft::ReadPolicy;
use parking_lot::Mutex;
use serde_bytes::ByteBuf;
use tokio::{
    sync::{Semaphore, oneshot},
    time::{Instant, timeout_at},
};

use super::wire::AdminResponse;
use crate::{
    membership::Membership,
    metadata::group_ids::shard_of,
    raft::{RaftGroup, position, spawn_blocking},
    replicas::Replicas,
    shard::{backup_barrier::BackupBarrier, handle::Fence},
    watch,
};

/// Size of a snapshot chunk: half a transport frame. Chunks use the bulk connection, so they do not
/// delay other traffic.
const CHUNK_BYTES: usize = 2 * 1024 * 1024;

/// Maximum number of backup snapshots that a node writes at the same time.
const MAX_CONCURRENT_WRITES: usize = 2;

/// Maximum time that one `WaitUntilIdle` request waits for writes to a group's files to finish.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

type WriteResult = watch::Receiver<Option<AdminResponse>>;

/// Writes and serves the backup snapshots of the groups that this node leads.
pub(crate) struct BackupSnapshots {
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    barrier: Arc<BackupBarrier>,
    /// The snapshots that this node has started, with each group's applied position and result.
    started: Mutex<BTreeMap<GroupId, (String, WriteResult)>>,
    /// Limits the number of backup snapshots that are written at the same time. Snapshots that are
    /// sent to peers use a separate semaphore, so a backup snapshot never waits for a slow network
    /// link.
    write_permits: Semaphore,
    tasks: Supervisor,
}

impl BackupSnapshots {
    pub(crate) fn new(
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        barrier: &Arc<BackupBarrier>,
        tasks: &Supervisor,
    ) -> Arc<Self> {
        Arc::new(Self {
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            barrier: Arc::clone(barrier),
            started: Mutex::default(),
            write_permits: Semaphore::new(MAX_CONCURRENT_WRITES),
            tasks: tasks.clone(),
        })
    }

    /// Waits until a group that this node leads has finished writing its checkpoint or snapshot,
    /// for at most `IDLE_WAIT_TIMEOUT`. The response reports whether the write finished.
    pub(super) async fn wait_until_idle(&self, group: u32) -> AdminResponse {
        let leader =
            self.replicas.group(GroupId(group)).filter(|group| group.leased_term().is_some());
        let Some(group) = leader else { return AdminResponse::NotLeader };
        let idle = tokio::time::timeout(IDLE_WAIT_TIMEOUT, group.state.write_lock()).await;
        AdminResponse::Idle(idle.is_ok())
    }

    /// Makes a shard that this node leads stop sending messages to other shards, so that a backup
    /// can take consistent snapshots.
    pub(super) async fn pause_outbox(&self, group: u32, deadline: Instant) -> AdminResponse {
        let Some((group, term)) = self.confirm_leadership(group, deadline).await else {
            return AdminResponse::NotLeader;
        };
        match shard_fence(&group, term) {
            Some(fence) => self.barrier.acquire(fence, Instant::now()),
            None => return AdminResponse::NotLeader,
        }
        // Confirm that no other node became leader while the outbox was being paused.
        match self.confirm_leadership(group.id.0, deadline).await {
            Some((_, current_term)) if current_term == term => AdminResponse::OutboxPaused,
            _ => AdminResponse::NotLeader,
        }
    }

    /// Lets a shard that this node leads send messages to other shards again, after a pause for a
    /// backup. The response reports whether the pause was still in effect.
    pub(super) async fn resume_outbox(&self, group: u32, deadline: Instant) -> AdminResponse {
        let Some((group, term)) = self.confirm_leadership(group, deadline).await else {
            return AdminResponse::NotLeader;
        };
        let was_paused = shard_fence(&group, term)
            .is_some_and(|fence| self.barrier.release(fence, Instant::now()));
        AdminResponse::OutboxResumed(was_paused)
    }

    /// Captures the current state of a group that this node leads, and starts writing that state as
    /// a backup snapshot.
    pub(super) async fn freeze(
        self: &Arc<Self>,
        group: u32,
        deadline: Instant,
    ) -> Option<AdminResponse> {
        let Some((group, _)) = self.confirm_leadership(group, deadline).await else {
            return Some(AdminResponse::NotLeader);
        };
        let (id, node) = (group.id, self.membership.local_id().0);
        let (frozen_tx, frozen_rx) = oneshot::channel();
        let result_tx = watch::Sender::new(None);
        let result_rx = result_tx.subscribe();
        let write = Arc::clone(self).write_snapshot(group, frozen_tx, result_tx);
        self.tasks.spawn_critical("backup-snapshot", write);
        let applied = hex::encode(timeout_at(deadline, frozen_rx).await.ok()?.ok()?);
        self.started.lock().insert(id, (applied.clone(), result_rx));
        Some(AdminResponse::Frozen(PendingSnapshot { group: id.0, node, applied }))
    }

    /// Writes a snapshot of a Raft group for a backup. As soon as the snapshot's contents are
    /// captured, sends the snapshot's log position on `frozen_tx`. When the write has finished,
    /// sends the result on `result_tx`.
    async fn write_snapshot(
        self: Arc<Self>,
        group: Arc<RaftGroup>,
        frozen_tx: oneshot::Sender<Bytes>,
        result_tx: watch::Sender<Option<AdminResponse>>,
    ) {
        let write_permits = &self.write_permits;
        let on_frozen = |applied| async move {
            // The send fails if the backup request has been canceled. The snapshot is then still
            // written, and Raft uses it as a regular snapshot.
            let _ = frozen_tx.send(applied);
            write_permits.acquire().await
        };
        let response = match group.state.write_snapshot_with(on_frozen).await {
            Ok((meta, info)) => {
                let last_applied = meta.last_log_id.as_ref().map(position);
                let (term, index) = last_applied
                    .map_or((0, 0), |last_applied| (last_applied.term, last_applied.index));
                // Read one byte to protect this snapshot from deletion. The store keeps a snapshot
                // that is being read, even after a newer snapshot is written.
                let (snapshots, pinned) =
                    (Arc::clone(&self.replicas.stores.snapshots), info.clone());
                let _ = spawn_blocking(move || snapshots.read_chunk(&pinned, 0, 1)).await;
                AdminResponse::SnapshotWritten(BackupSnapshot {
                    group: info.group.0,
                    node: self.membership.local_id().0,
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

    /// Waits until this node has finished writing a backup snapshot.
    pub(super) async fn wait_for_snapshot(
        &self,
        cut: &PendingSnapshot,
        deadline: Instant,
    ) -> Option<AdminResponse> {
        let entry = self.started.lock().get(&GroupId(cut.group)).cloned();
        let Some((_, mut result_rx)) = entry.filter(|(applied, _)| *applied == cut.applied) else {
            return Some(AdminResponse::SnapshotNotFound);
        };
        timeout_at(deadline, result_rx.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }

    /// Reads a chunk of a backup snapshot that is stored on this node.
    pub(super) async fn read_snapshot_chunk(
        &self,
        snapshot: &BackupSnapshot,
        offset: u64,
    ) -> AdminResponse {
        let Some(info) = snapshot_info(snapshot) else { return AdminResponse::SnapshotNotFound };
        let snapshots = Arc::clone(&self.replicas.stores.snapshots);
        let result = spawn_blocking(move || snapshots.read_chunk(&info, offset, CHUNK_BYTES)).await;
        result.map_or(AdminResponse::SnapshotNotFound, |bytes| {
            AdminResponse::Chunk(ByteBuf::from(bytes.to_vec()))
        })
    }

    /// Confirms with a quorum that this node leads the group. Returns the group and the term.
    async fn confirm_leadership(
        &self,
        group: u32,
        deadline: Instant,
    ) -> Option<(Arc<RaftGroup>, u64)> {
        let group = self.replicas.group(GroupId(group))?;
        let term = group.leased_term()?;
        // Perform a Raft ReadIndex check. When it completes, this replica has applied every entry
        // that was committed before the check started.
        let read_index = group.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        timeout_at(deadline, read_index).await.ok()?.ok()?;
        (group.leased_term() == Some(term)).then_some((group, term))
    }
}

fn shard_fence(group: &RaftGroup, term: u64) -> Option<Fence> {
    Some(Fence { shard: shard_of(group.id)?, term })
}

fn snapshot_info(snapshot: &BackupSnapshot) -> Option<SnapshotInfo> {
    let applied = hex::decode(&snapshot.applied).ok()?.into();
    let group = GroupId(snapshot.group);
    Some(SnapshotInfo { group, id: snapshot.id, applied, bytes: snapshot.bytes })
}
