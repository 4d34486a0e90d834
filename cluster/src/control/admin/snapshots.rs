//! The requests of a backup, which run on the leader of each group.
//!
//! [`super::backup`] explains the steps.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::admin::{BackupSnapshot, PendingSnapshot};
use heliograph_storage::{BlobId, GroupId, SnapshotInfo};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

use super::handler::AdminHandler;
use crate::{
    machine::blobs,
    metadata::group_ids::{METADATA_GROUP, shard_of},
    replication::{
        blobs::local::read_rows,
        raft::{RaftGroup, position},
        shard::handle::Fence,
    },
    rpc::{Call, Request},
    runtime::{spawn_blocking, watch},
};

/// Size of a snapshot chunk: half a transport frame. Chunks use the bulk connection, so they do not
/// delay other traffic.
const CHUNK_BYTES: usize = 2 * 1024 * 1024;

/// Maximum time that one `WaitUntilIdle` request waits for writes to a group's files to finish.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks the leader of the metadata group for the number of shards. The response is `None` while a
/// split is creating a shard.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetShardCount;

impl Request for GetShardCount {
    const NAME: &str = "GetShardCount";
    type Handler = AdminHandler;
    type Response = Option<u16>;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<Option<u16>> {
        confirm_leadership(admin, METADATA_GROUP, call.deadline).await?;
        let topology = admin.membership.topology()?;
        let is_stable = topology.splitting().is_none_or(|split| !split.is_committed);
        Some(is_stable.then_some(topology.shard_count()))
    }
}

/// Waits until a group has finished writing its checkpoint or snapshot, for at most
/// `IDLE_WAIT_TIMEOUT`. The response is whether the write has finished.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct WaitUntilIdle {
    pub(crate) group: GroupId,
}

impl Request for WaitUntilIdle {
    const NAME: &str = "WaitUntilIdle";
    type Handler = AdminHandler;
    type Response = bool;

    async fn handle(self, admin: &AdminHandler, _: Call) -> Option<bool> {
        let group = admin.led_group(self.group)?;
        Some(timeout(IDLE_WAIT_TIMEOUT, group.state.write_lock()).await.is_ok())
    }
}

/// Makes a shard stop sending messages to other shards, so that a backup can take consistent
/// snapshots. The pause ends with [`ResumeOutbox`], or after `BARRIER_TTL`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PauseOutbox {
    pub(crate) group: GroupId,
}

impl Request for PauseOutbox {
    const NAME: &str = "PauseOutbox";
    type Handler = AdminHandler;
    type Response = ();

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<()> {
        let (_, term) = confirm_leadership(admin, self.group, call.deadline).await?;
        admin.barrier.acquire(Fence { shard: shard_of(self.group)?, term }, Instant::now());
        // Confirm that no other node became leader while the outbox was being paused.
        let (_, current_term) = confirm_leadership(admin, self.group, call.deadline).await?;
        (current_term == term).then_some(())
    }
}

/// Lets a shard send messages to other shards again. The response is `true` if they stayed paused
/// until now, without a change of leader.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ResumeOutbox {
    pub(crate) group: GroupId,
}

impl Request for ResumeOutbox {
    const NAME: &str = "ResumeOutbox";
    type Handler = AdminHandler;
    type Response = bool;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<bool> {
        let (_, term) = confirm_leadership(admin, self.group, call.deadline).await?;
        Some(admin.barrier.release(Fence { shard: shard_of(self.group)?, term }, Instant::now()))
    }
}

/// Captures a group's current state, and starts writing that state as a backup snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Freeze {
    pub(crate) group: GroupId,
}

impl Request for Freeze {
    const NAME: &str = "Freeze";
    type Handler = AdminHandler;
    type Response = PendingSnapshot;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<PendingSnapshot> {
        let (group, _) = confirm_leadership(admin, self.group, call.deadline).await?;
        let (frozen_tx, frozen_rx) = oneshot::channel();
        let result_tx = watch::Sender::new(None);
        let (result_rx, write) = (result_tx.subscribe(), write_snapshot(admin, group, frozen_tx));
        admin.process.tasks.spawn_critical("backup-snapshot", async move {
            result_tx.send_replace(Some(write.await));
        });
        let applied = hex::encode(timeout_at(call.deadline, frozen_rx).await.ok()?.ok()?);
        admin.snapshots.lock().insert(self.group, (applied.clone(), result_rx));
        Some(PendingSnapshot { group: self.group.0, node: admin.membership.local_id().0, applied })
    }
}

/// Returns a future that writes a snapshot of a Raft group for a backup. As soon as the snapshot's
/// contents are captured, the future sends the snapshot's log position on `frozen_tx`.
fn write_snapshot(
    admin: &AdminHandler,
    group: Arc<RaftGroup>,
    frozen_tx: oneshot::Sender<Bytes>,
) -> impl Future<Output = Result<BackupSnapshot, String>> + use<> {
    let (node, write_permits) = (admin.membership.local_id().0, Arc::clone(&admin.write_permits));
    let snapshots = Arc::clone(&admin.replicas.stores.snapshots);
    async move {
        let on_frozen = |applied| async move {
            // The send fails if the backup request has been canceled. The snapshot is then still
            // written, and replaces the replica's current snapshot.
            let _ = frozen_tx.send(applied);
            write_permits.acquire_owned().await
        };
        let written = group.state.write_snapshot_with(on_frozen).await;
        let (meta, info) = written.map_err(|error| error.to_string())?;
        let last_applied = meta.last_log_id.as_ref().map(position);
        let (term, index) = last_applied.map_or((0, 0), |last| (last.term, last.index));
        // Read one byte to protect this snapshot from deletion. The store keeps a snapshot that is
        // being read, even after a newer snapshot is written.
        let pinned = info.clone();
        let _ = spawn_blocking(move || snapshots.read_chunk(&pinned, 0, 1)).await;
        let (group, applied) = (info.group.0, hex::encode(&info.applied));
        Ok(BackupSnapshot { group, node, id: info.id, term, index, applied, bytes: info.bytes })
    }
}

/// Waits until a node has written a backup snapshot that it started. The node rejects the request
/// if it does not know the snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct WaitForSnapshot {
    pub(crate) cut: PendingSnapshot,
}

impl Request for WaitForSnapshot {
    const NAME: &str = "WaitForSnapshot";
    type Handler = AdminHandler;
    type Response = Result<BackupSnapshot, String>;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<Self::Response> {
        let entry = admin.snapshots.lock().get(&GroupId(self.cut.group)).cloned();
        let (_, mut result_rx) = entry.filter(|(applied, _)| *applied == self.cut.applied)?;
        timeout_at(call.deadline, result_rx.wait_for(Option::is_some)).await.ok()?.ok()?.clone()
    }
}

/// Reads a chunk of a backup snapshot. The node rejects the request if it does not have the
/// snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadSnapshot {
    pub(crate) snapshot: BackupSnapshot,
    /// The byte offset of the chunk in the snapshot.
    pub(crate) offset: u64,
}

impl Request for ReadSnapshot {
    const NAME: &str = "ReadSnapshot";
    type Handler = AdminHandler;
    type Response = Bytes;

    async fn handle(self, admin: &AdminHandler, _: Call) -> Option<Bytes> {
        let BackupSnapshot { group, id, applied, bytes, .. } = self.snapshot;
        let info = SnapshotInfo {
            group: GroupId(group),
            id,
            applied: hex::decode(applied).ok()?.into(),
            bytes,
        };
        let snapshots = Arc::clone(&admin.replicas.stores.snapshots);
        spawn_blocking(move || snapshots.read_chunk(&info, self.offset, CHUNK_BYTES)).await.ok()
    }
}

/// Asks the leader of a shard whether the shard's current state has a row for a blob.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HasBlobRow {
    pub(crate) group: GroupId,
    pub(crate) blob: BlobId,
}

impl Request for HasBlobRow {
    const NAME: &str = "HasBlobRow";
    type Handler = AdminHandler;
    type Response = bool;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<bool> {
        let (group, _) = confirm_leadership(admin, self.group, call.deadline).await?;
        Some(read_rows(&group, |rows| blobs::read(rows, self.blob))?.is_some())
    }
}

/// Confirms with a quorum that this node leads the group. Returns the group and the term.
async fn confirm_leadership(
    admin: &AdminHandler,
    group: GroupId,
    deadline: Instant,
) -> Option<(Arc<RaftGroup>, u64)> {
    let group = admin.replicas.group(group)?;
    let term = timeout_at(deadline, group.confirmed_term()).await.ok()??;
    Some((group, term))
}
