//! Admin operations that only a Raft leader can carry out. Each operation is sent either to the
//! leader of the metadata group or to the leaders of all shards.

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, ClockAction};
use heliograph_transport::Lane;
use tokio::time::Instant;

use super::{
    client::AdminClient,
    wire::{AdminRequest, AdminResponse},
};
use crate::metadata::group_ids::{METADATA_GROUP, group_of};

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

/// Asks each shard's leader to accept the loss of blobs that are missing from every replica. Each
/// leader marks one batch of such blobs as permanently lost. Returns the total number of marked
/// blobs.
pub(super) async fn accept_blob_loss(
    client: &AdminClient,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.membership.topology().ok_or(AdminError::NotBootstrapped)?;
    let requests = topology.shards().map(|shard| async move {
        let (group, request) = (group_of(shard), AdminRequest::AcceptBlobLoss { shard: shard.0 });
        match client.call_leader(group, Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::BlobLossAccepted(Some(count))) => Ok(count),
            Some(_) => Err(AdminError::BlobUnavailable(group.0)),
            None => Err(AdminError::GroupWithoutLeader(group.0)),
        }
    });
    join_all(requests).await.into_iter().sum()
}
