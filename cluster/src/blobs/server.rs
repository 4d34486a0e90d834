//! Serves blob RPCs for this node's replicas.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_storage::{BlobId, GroupId};

use super::{
    repair,
    wire::{self, BlobRequest, BlobResponse},
};
use crate::{
    machine::blobs::commit_deadline_ms, metadata::features::Feature, node::context::Context,
    raft::spawn_blocking,
};

/// Handles a blob RPC whose service tag has been removed. Returns `None` to reject the request.
pub(crate) async fn handle_rpc(context: Arc<Context>, request: Bytes) -> Option<Bytes> {
    let response = handle_request(&context, wire::decode(&request)?).await?;
    // Release 0.2 cannot decode `FileMissing` and would take `NotFound` for a released blob. A rejected
    // request makes the reader retry, which is the safe outcome.
    if response == BlobResponse::FileMissing && !context.is_feature_enabled(Feature::LostBlobs) {
        return None;
    }
    Some(wire::encode_response(&response))
}

/// Handles a blob request from a peer or from this node. Returns `None` if the replica is not
/// running here or its disk fails.
pub(super) async fn handle_request(
    context: &Context,
    request: BlobRequest,
) -> Option<BlobResponse> {
    match request {
        BlobRequest::Put { group, blob, index, chunk } => {
            put_chunk(context, (group, blob, index), chunk).await
        }
        BlobRequest::Get { group, blob, index } => {
            let replica = context.group(group)?;
            repair::read_local_chunk(context, &replica, (blob, index)).await
        }
        BlobRequest::GetRoot { group, blob, chunk_count, fetch_missing } => {
            let replica = context.group(group)?;
            let root = || {
                let store = Arc::clone(&context.stores.blobs);
                spawn_blocking(move || store.root_checksum(group, blob, chunk_count))
            };
            let mut local_root = root().await;
            if fetch_missing && local_root.is_none() {
                repair::complete_upload(context, &replica, blob, chunk_count).await?;
                local_root = root().await;
            }
            let root = local_root.map(|root| Bytes::copy_from_slice(&root));
            Some(BlobResponse::Root { replica: *replica.raft.node_id(), root })
        }
        BlobRequest::IsComplete { group, replica, index } => {
            let group = context.group(group).filter(|group| *group.raft.node_id() == replica)?;
            let complete_at = context.blob_repairer.complete_at(context, &group).await;
            Some(BlobResponse::Complete(complete_at.is_some_and(|at| at >= index)))
        }
        BlobRequest::Abort { group, blob, chunk_count } => {
            let replica = context.group(group)?;
            repair::abort_upload(context, &replica, (blob, chunk_count)).await?;
            Some(BlobResponse::NotFound)
        }
    }
}

async fn put_chunk(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    chunk: Bytes,
) -> Option<BlobResponse> {
    let replica = context.group(group)?;
    let now_ms = replica.state.time_ms();
    if commit_deadline_ms(blob) < now_ms {
        return Some(BlobResponse::LeaseExpired { now_ms });
    }
    if context.disk_health.is_low_on_blob_space() {
        return Some(BlobResponse::NoSpace);
    }
    let _permit = context.blob_repairer.disk_permits.acquire().await.ok()?;
    let _blob_guard = replica.state.blob_lock().await?;
    let store = Arc::clone(&context.stores.blobs);
    let result = spawn_blocking(move || store.put(group, blob, index, &chunk)).await;
    // The blob store reports write failures through its health status, so the error is not logged
    // here.
    result.ok()?;
    Some(BlobResponse::Stored { replica: *replica.raft.node_id() })
}
