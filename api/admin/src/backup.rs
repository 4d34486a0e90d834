//! Admin API endpoints for backups. They create snapshots of the Raft groups, and let the client
//! download the snapshots and the blobs (large data stored outside the Raft log).

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::admin::{BackupSnapshot, BlobChunkRef, ClusterAdmin, PendingSnapshot};
use heliograph_server::{HttpResponse, Problem, RequestContext, bytes_response, json_response};
use http::StatusCode;
use serde::Deserialize;
use tokio::time::Instant;

use crate::error::to_problem;

/// Maximum time for a group's leader to write a snapshot. Enough for 12 GB at 20 MB/s.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Request body for reading one chunk of a snapshot.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ChunkRequest {
    #[serde(rename = "copy")]
    snapshot: BackupSnapshot,
    offset: u64,
}

/// Starts a backup snapshot on the leader of every Raft group.
pub(crate) async fn start_backup(admin: &dyn ClusterAdmin) -> Result<HttpResponse, Problem> {
    let pending =
        admin.start_backup(Instant::now() + SNAPSHOT_TIMEOUT).await.map_err(to_problem)?;
    tracing::info!(groups = pending.len(), "backup snapshots started");
    Ok(json_response(StatusCode::OK, &pending))
}

/// Waits until a backup snapshot has been written.
pub(crate) async fn wait_for_snapshot(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
) -> Result<HttpResponse, Problem> {
    let pending: PendingSnapshot = ctx
        .json(
            "The request body must be one of the pending snapshots that POST \
             /admin/v1/backup/cut returned. Do not modify it.",
        )
        .await?;
    let group = pending.group;
    match admin.wait_for_snapshot(pending, Instant::now() + SNAPSHOT_TIMEOUT).await {
        Ok(snapshot) => {
            tracing::info!(group, node = %snapshot.node, bytes = snapshot.bytes, "backup snapshot written");
            Ok(json_response(StatusCode::OK, &snapshot))
        }
        Err(error) => {
            tracing::warn!(group, %error, "failed to write backup snapshot");
            Err(to_problem(error))
        }
    }
}

/// Reads one chunk of a backup snapshot.
pub(crate) async fn read_snapshot_chunk(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
    deadline: Instant,
) -> Result<HttpResponse, Problem> {
    let ChunkRequest { snapshot, offset } = ctx
        .json(
            "Send {\"copy\": …, \"offset\": …}. Set `copy` to the snapshot description that \
             POST /admin/v1/backup/copies returned. Set `offset` to the position of the first \
             byte to read.",
        )
        .await?;
    let chunk = admin.read_snapshot_chunk(snapshot, offset, deadline).await.map_err(to_problem)?;
    Ok(binary_response(chunk))
}

/// Returns one chunk of a blob (a file or large message stored outside the Raft log) for a backup.
pub(crate) async fn read_blob_chunk(
    admin: &dyn ClusterAdmin,
    ctx: &mut RequestContext,
    deadline: Instant,
) -> Result<HttpResponse, Problem> {
    let chunk: BlobChunkRef = ctx
        .json(
            "Send {\"group\": 1, \"blob\": \"…\", \"piece\": 0}. `group` is the Raft group, \
             `blob` is the name of a blob (a stored file or large message) from a snapshot, and \
             `piece` is the index of the chunk to read.",
        )
        .await?;
    Ok(binary_response(admin.read_blob_chunk(chunk, deadline).await.map_err(to_problem)?))
}

fn binary_response(body: Bytes) -> HttpResponse {
    bytes_response(StatusCode::OK, "application/octet-stream", body)
}
