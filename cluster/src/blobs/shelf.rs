//! The pieces of this node's replicas, for all nodes.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_storage::{BlobId, GroupId};

use super::{
    keeper,
    wire::{self, BlobAnswer, BlobRequest},
};
use crate::{context::Context, features::Feature, machine::blobs::until_ms, raft::offload};

/// Answers a peer (without the envelope); `None` refuses.
pub(crate) async fn serve(context: Arc<Context>, request: Bytes) -> Option<Bytes> {
    let answer = answer(&context, wire::decode(&request)?).await?;
    // Release 0.2 cannot decode `Absent` and would take `Missing` for a released blob. A rejected
    // request makes the reader retry, which is the safe outcome.
    if answer == BlobAnswer::Absent && !context.is_active(Feature::LostBlobs) {
        return None;
    }
    Some(wire::encode_answer(&answer))
}

/// Answers a node, which may be this one; `None` where there is no such replica, or its disk fails.
pub(super) async fn answer(context: &Context, request: BlobRequest) -> Option<BlobAnswer> {
    match request {
        BlobRequest::Put { group, blob, index, piece } => {
            put(context, (group, blob, index), piece).await
        }
        BlobRequest::Get { group, blob, index } => {
            let replica = context.group(group)?;
            keeper::piece(context, &replica, (blob, index)).await
        }
        BlobRequest::Root { group, blob, pieces, completes } => {
            let replica = context.group(group)?;
            let root = || {
                let store = Arc::clone(&context.storages.blobs);
                offload(move || store.root(group, blob, pieces))
            };
            let mut root_here = root().await;
            if completes && root_here.is_none() {
                keeper::complete_upload(context, &replica, blob, pieces).await?;
                root_here = root().await;
            }
            let root = root_here.map(|root| Bytes::copy_from_slice(&root));
            Some(BlobAnswer::Has { replica: *replica.raft.node_id(), root })
        }
        BlobRequest::IsWhole { group, replica, index } => {
            let group = context.group(group).filter(|group| *group.raft.node_id() == replica)?;
            let whole_at = context.keeper.whole_at(context, &group).await;
            Some(BlobAnswer::Whole(whole_at.is_some_and(|at| at >= index)))
        }
        BlobRequest::Abandon { group, blob, pieces } => {
            let replica = context.group(group)?;
            keeper::abandon(context, &replica, (blob, pieces)).await?;
            Some(BlobAnswer::Missing)
        }
    }
}

async fn put(
    context: &Context,
    (group, blob, index): (GroupId, BlobId, u32),
    piece: Bytes,
) -> Option<BlobAnswer> {
    let replica = context.group(group)?;
    let now_ms = replica.core.time_ms();
    if until_ms(blob) < now_ms {
        return Some(BlobAnswer::Over { now_ms });
    }
    if context.fitness.is_short_for_blobs() {
        return Some(BlobAnswer::Short);
    }
    let _turn = context.keeper.turns.acquire().await.ok()?;
    let _pieces = replica.core.pieces().await?;
    let store = Arc::clone(&context.storages.blobs);
    let put = offload(move || store.put(group, blob, index, &piece)).await;
    // Whoever looks at the stores hears of a failure.
    put.ok()?;
    Some(BlobAnswer::Kept { replica: *replica.raft.node_id() })
}
