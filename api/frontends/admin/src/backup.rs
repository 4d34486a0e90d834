//! Admin API endpoints for backups. They create snapshots of the Raft groups, and let the client
//! download the snapshots and the blobs (large data stored outside the Raft log).

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use bytes::Bytes;
use heliograph_admin_wire::{DivergedPartRequest, SnapshotChunkRequest};
use heliograph_cluster_api::admin::{BackupSnapshot, BlobChunkRef, ClusterAdmin, PendingSnapshot};
use heliograph_server::{HttpResponse, Json, Problem, bytes_response, codes};
use http::StatusCode;
use tokio::time::Instant;

use crate::{
    deadline::deadline,
    error::{ChangeProblems, to_problem},
};

/// Maximum time for a group's leader to write a snapshot. Enough for 12 GB at 20 MB/s.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Start a snapshot on the leader of every Raft group.
///
/// Together, the snapshots form one consistent backup. The metadata group is first.
#[utoipa::path(
    post, path = "/admin/v1/backup/cut", operation_id = "startBackup", tag = "backup",
    security(("admin_token" = ["backup"])),
    responses(
        (status = 200, description = "One entry per group", body = Vec<PendingSnapshot>),
        codes::STORAGE_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn start_backup(
    State(admin): State<Arc<dyn ClusterAdmin>>,
) -> Result<Json<Vec<PendingSnapshot>>, Problem> {
    let pending =
        admin.start_backup(Instant::now() + SNAPSHOT_TIMEOUT).await.map_err(to_problem)?;
    tracing::info!(groups = pending.len(), "backup snapshots started");
    Ok(Json(pending))
}

/// Wait until a snapshot has been written.
///
/// Send one entry of the response to `POST /admin/v1/backup/cut` without modifying it.
#[utoipa::path(
    post, path = "/admin/v1/backup/copies", operation_id = "waitForSnapshot", tag = "backup",
    security(("admin_token" = ["backup"])),
    request_body = PendingSnapshot,
    responses(
        (status = 200, description = "The finished snapshot", body = BackupSnapshot),
        codes::BAD_JSON, codes::NOT_FOUND, codes::STORAGE_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn wait_for_snapshot(
    State(admin): State<Arc<dyn ClusterAdmin>>,
    Json(pending): Json<PendingSnapshot>,
) -> Result<Json<BackupSnapshot>, Problem> {
    let group = pending.group;
    match admin.wait_for_snapshot(pending, Instant::now() + SNAPSHOT_TIMEOUT).await {
        Ok(snapshot) => {
            tracing::info!(group, node = %snapshot.node, bytes = snapshot.bytes, "backup snapshot written");
            Ok(Json(snapshot))
        }
        Err(error) => {
            tracing::warn!(group, %error, "failed to write backup snapshot");
            Err(to_problem(error))
        }
    }
}

/// Read one chunk of a snapshot.
///
/// The chunk is empty at the end of the snapshot.
#[utoipa::path(
    post, path = "/admin/v1/backup/pieces", operation_id = "readSnapshotChunk", tag = "backup",
    security(("admin_token" = ["backup"])),
    request_body = SnapshotChunkRequest,
    responses(
        (status = 200, description = "The chunk", content_type = "application/octet-stream"),
        codes::BAD_JSON, codes::NOT_FOUND, codes::STORAGE_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn read_snapshot_chunk(
    State(admin): State<Arc<dyn ClusterAdmin>>,
    Json(SnapshotChunkRequest { snapshot, offset }): Json<SnapshotChunkRequest>,
) -> Result<HttpResponse, Problem> {
    let chunk = admin.read_snapshot_chunk(snapshot, offset, deadline()).await;
    chunk.map(binary_response).map_err(to_problem)
}

/// Read one encrypted chunk of a file or large message.
///
/// The chunk is empty if the blob no longer exists.
#[utoipa::path(
    post, path = "/admin/v1/backup/blobs", operation_id = "readBlobChunk", tag = "backup",
    security(("admin_token" = ["backup"])),
    request_body = BlobChunkRef,
    responses(
        (status = 200, description = "The chunk", content_type = "application/octet-stream"),
        codes::BAD_JSON, codes::NOT_FOUND, codes::STORAGE_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn read_blob_chunk(
    State(admin): State<Arc<dyn ClusterAdmin>>,
    Json(chunk): Json<BlobChunkRef>,
) -> Result<HttpResponse, Problem> {
    admin.read_blob_chunk(chunk, deadline()).await.map(binary_response).map_err(to_problem)
}

/// Read a part of a node's saved copies of diverged replicas.
///
/// `heliograph backup --diverged-node` uses this. A copy may contain a CA key that the cluster has
/// lost, so the `backup` role is not enough.
#[utoipa::path(
    post, path = "/admin/v1/backup/diverged", operation_id = "readDivergedPart", tag = "backup",
    security(("admin_token" = ["admin"])),
    request_body = DivergedPartRequest,
    responses(
        (status = 200, description = "The part", content_type = "application/octet-stream"),
        codes::BAD_JSON, codes::NOT_FOUND, codes::STORAGE_FAILED, ChangeProblems,
    ),
)]
pub(crate) async fn read_diverged(
    State(admin): State<Arc<dyn ClusterAdmin>>,
    Json(DivergedPartRequest { node, part }): Json<DivergedPartRequest>,
) -> Result<HttpResponse, Problem> {
    admin.read_diverged(node, part, deadline()).await.map(binary_response).map_err(to_problem)
}

fn binary_response(body: Bytes) -> HttpResponse {
    bytes_response(StatusCode::OK, "application/octet-stream", body)
}
