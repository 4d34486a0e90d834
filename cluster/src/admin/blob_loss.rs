//! Lets an operator accept the loss of blobs of which no replica has a copy.

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_cluster_api::admin::AdminError;
use heliograph_transport::Lane;
use tokio::time::{Instant, timeout_at};

use super::{
    client::call_leader,
    wire::{AdminRequest, AdminResponse},
};
use crate::{
    machine::{Command, Outcome},
    metadata::{features::Feature, group_ids::group_of},
    model::ShardId,
    node::context::Context,
};

/// Maximum number of blobs that one request writes off per shard. Confirming each loss with every
/// replica takes a few milliseconds, and the request must finish within its deadline.
const MAX_BATCH_SIZE: usize = 64;

/// Makes the leader of every shard write off a batch of lost blobs. Returns the number of blobs.
pub(super) async fn accept(context: &Arc<Context>, deadline: Instant) -> Result<u64, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    if !topology.has_feature(Feature::LostBlobs) {
        return Err(AdminError::UpgradeUnfinished);
    }
    let requests = topology.shards().map(|shard| async move {
        let (group, request) = (group_of(shard), AdminRequest::AcceptBlobLoss { shard: shard.0 });
        match call_leader(context, group, Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::BlobLossAccepted(Some(count))) => Ok(count),
            Some(_) => Err(AdminError::BlobUnavailable(group.0)),
            None => Err(AdminError::GroupWithoutLeader(group.0)),
        }
    });
    join_all(requests).await.into_iter().sum()
}

/// Writes off a batch of lost blobs in a shard that this node leads.
pub(super) async fn accept_local(
    context: &Context,
    shard: ShardId,
    deadline: Instant,
) -> Option<AdminResponse> {
    let handle = context.shards.get(shard).filter(|shard| shard.fence().is_some());
    let Some((handle, group)) = handle.zip(context.group(group_of(shard))) else {
        return Some(AdminResponse::NotLeader);
    };
    let lost =
        timeout_at(deadline, context.blob_repairer.confirm_lost(context, &group, MAX_BATCH_SIZE))
            .await;
    let count = match lost.ok().flatten() {
        None => None,
        Some(lost) if lost.is_empty() => Some(0),
        Some(lost) => match handle.propose(Command::WriteOffBlobs(lost), deadline).await {
            Ok(Outcome::BlobsWrittenOff(count)) => Some(count.into()),
            _ => return None,
        },
    };
    Some(AdminResponse::BlobLossAccepted(count))
}
