//! Admin operations that only a Raft leader can carry out. Each operation is sent either to the
//! leader of the metadata group or to the leaders of all shards.

use std::time::Duration;

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, ClockAction, check_plan, plan_id};
use heliograph_storage::BlobId;
use heliograph_transport::Lane;
use tokio::time::Instant;

use super::{
    client::AdminClient,
    wire::{AdminRequest, AdminResponse},
};
use crate::{
    metadata::group_ids::{METADATA_GROUP, group_of},
    model::ShardId,
};

/// Maximum number of blobs that one request marks as permanently lost. The request blocks the
/// shard's blob repair, and asking all replicas about one blob takes a few milliseconds.
const MAX_WRITE_OFF_BATCH_SIZE: usize = 64;
/// Time to wait for a shard's leader to list its lost blobs. This allows for several elections.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Asks the leader of the metadata group to start spreading the replicas evenly over the nodes now.
pub(super) async fn rebalance(client: &AdminClient, deadline: Instant) -> Result<(), AdminError> {
    client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    match client.call_leader(METADATA_GROUP, Lane::Urgent, &AdminRequest::Rebalance, deadline).await
    {
        Some(AdminResponse::Started) => Ok(()),
        _ => Err(AdminError::NoLeader),
    }
}

/// Makes the leader of every shard confirm or reset the shard's date, as `action` specifies.
/// Returns the number of shards whose date changed.
pub(super) async fn adjust_clock(
    client: &AdminClient,
    action: ClockAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    let requests = topology.shards().map(|shard| async move {
        let request = AdminRequest::AdjustClock { shard: shard.0, action };
        match client.call_leader(group_of(shard), Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::ClockAdjusted(is_adjusted)) => Ok(u64::from(is_adjusted)),
            Some(AdminResponse::ClocksDisagree) => Err(AdminError::ClocksDisagree),
            _ => Err(AdminError::GroupWithoutLeader(group_of(shard).0)),
        }
    });
    join_all(requests).await.into_iter().sum()
}

/// Marks the blobs that are missing from every replica as permanently lost, if `confirm_plan` is
/// the id of exactly these blobs. Returns the number of marked blobs.
pub(super) async fn accept_blob_loss(
    client: &AdminClient,
    confirm_plan: Option<String>,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    let list_deadline = deadline.min(Instant::now() + LIST_TIMEOUT);
    let requests = topology.shards().map(|shard| async move {
        let (group, request) = (group_of(shard), AdminRequest::ListLostBlobs { shard: shard.0 });
        match client.call_leader(group, Lane::Bulk, &request, list_deadline).await {
            Some(AdminResponse::LostBlobs(blobs)) => Ok((shard.0, blobs)),
            _ => Err(AdminError::GroupWithoutLeader(group.0)),
        }
    });
    let mut lost = join_all(requests).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    lost.retain(|(_, blobs)| !blobs.is_empty());
    if !lost.is_empty() || confirm_plan.is_some() {
        let counts = lost.iter().map(|(shard, blobs)| format!("{} in shard {shard}", blobs.len()));
        let warning = format!(
            "the cluster would permanently stop repairing its lost files and large messages ({})",
            Vec::from_iter(counts).join(", ")
        );
        check_plan(plan_id(&lost), confirm_plan.as_deref(), warning)?;
    }
    let requests =
        lost.iter().map(|(shard, blobs)| write_off(client, ShardId(*shard), blobs, deadline));
    join_all(requests).await.into_iter().sum()
}

async fn write_off(
    client: &AdminClient,
    shard: ShardId,
    blobs: &[BlobId],
    deadline: Instant,
) -> Result<u64, AdminError> {
    let (group, mut total) = (group_of(shard), 0);
    for batch in blobs.chunks(MAX_WRITE_OFF_BATCH_SIZE) {
        let request = AdminRequest::AcceptBlobLoss { shard: shard.0, blobs: batch.to_vec() };
        match client.call_leader(group, Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::BlobLossAccepted(Some(count))) => total += count,
            Some(_) => return Err(AdminError::BlobUnavailable(group.0)),
            None => return Err(AdminError::GroupWithoutLeader(group.0)),
        }
    }
    Ok(total)
}
