//! Admin operations that only a Raft leader can carry out. Each operation is sent either to the
//! leader of the metadata group or to the leaders of all shards.

use std::{sync::atomic::Ordering, time::Duration};

use futures_util::future::{join_all, try_join_all};
use heliograph_cluster_api::admin::{AdminError, ClockAction, check_plan, plan_id};
use heliograph_storage::BlobId;
use heliograph_transport::Lane;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{client::AdminClient, handler::AdminHandler};
use crate::{
    machine::{ClockCommand, typed},
    messaging::leader::led_shards::propose,
    metadata::group_ids::{METADATA_GROUP, group_of},
    model::ShardId,
    replication::shard::time::WallClocks,
    rpc::{Call, Request},
};

/// Maximum number of lost blobs per shard that one plan covers. Their list takes about 300 KB. The
/// next plan covers any further blobs.
const MAX_LOST_BLOBS_LISTED: usize = 16_384;
/// Maximum number of blobs that one request marks as permanently lost. The request blocks the
/// shard's blob repair, and asking all replicas about one blob takes a few milliseconds.
const MAX_WRITE_OFF_BATCH_SIZE: usize = 64;
/// Time to wait for a shard's leader to list its lost blobs. This allows for several elections.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts a rebalance. Sent to the leader of the metadata group.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Rebalance;

impl Request for Rebalance {
    const NAME: &str = "Rebalance";
    type Handler = AdminHandler;
    type Response = ();

    async fn handle(self, admin: &AdminHandler, _: Call) -> Option<()> {
        admin.led_group(METADATA_GROUP)?;
        admin.controller.is_rebalance_requested.store(true, Ordering::Relaxed);
        Some(())
    }
}

/// Asks the leader of the metadata group to start spreading the replicas evenly over the nodes now.
pub(super) async fn rebalance(client: &AdminClient, deadline: Instant) -> Result<(), AdminError> {
    client.topology()?;
    let response = client.call_leader(METADATA_GROUP, Lane::Urgent, Rebalance, deadline).await;
    response.map_err(|_| AdminError::NoLeader)
}

/// Resolves a jump of the wall clock, by confirming or resetting a shard's date. Sent to the
/// shard's leader.
///
/// The response is whether the date changed, or `None` if no majority of nodes agrees on the time.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AdjustClock {
    pub(crate) shard: ShardId,
    pub(crate) action: ClockAction,
}

impl Request for AdjustClock {
    const NAME: &str = "AdjustClock";
    type Handler = AdminHandler;
    type Response = Option<bool>;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<Self::Response> {
        let shard = admin.led_shard(self.shard)?;
        let Some(wall_ms) = WallClocks::read(&admin.process, &admin.membership).majority_ms()
        else {
            return Some(None);
        };
        let command = ClockCommand { wall_ms, action: Some(self.action), downtime: None };
        propose(&shard, typed::adjust_clock(command), call.deadline).await.ok().map(Some)
    }
}

/// Makes the leader of every shard confirm or reset the shard's date, as `action` specifies.
/// Returns the number of shards whose date changed.
pub(super) async fn adjust_clock(
    client: &AdminClient,
    action: ClockAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.topology()?;
    let requests = topology.shards().map(|shard| async move {
        let request = AdjustClock { shard, action };
        let response = client.call_leader(group_of(shard), Lane::Urgent, request, deadline).await?;
        response.ok_or(AdminError::ClocksDisagree)
    });
    Ok(try_join_all(requests).await?.into_iter().map(u64::from).sum())
}

/// Lists the blobs that are missing from every replica, in ascending order. Sent to the shard's
/// leader.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListLostBlobs {
    pub(crate) shard: ShardId,
}

impl Request for ListLostBlobs {
    const NAME: &str = "ListLostBlobs";
    type Handler = AdminHandler;
    type Response = Vec<BlobId>;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<Vec<BlobId>> {
        let group = admin.led_group(group_of(self.shard))?;
        timeout_at(call.deadline, admin.repairer.list_lost(&group, MAX_LOST_BLOBS_LISTED))
            .await
            .ok()?
    }
}

/// Marks blobs as permanently lost, if they are still missing from every replica. Sent to the
/// shard's leader.
///
/// The response is the number of marked blobs, or `None` if a replica that may have a copy did not
/// respond.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AcceptBlobLoss {
    pub(crate) shard: ShardId,
    pub(crate) blobs: Vec<BlobId>,
}

impl Request for AcceptBlobLoss {
    const NAME: &str = "AcceptBlobLoss";
    type Handler = AdminHandler;
    type Response = Option<u64>;

    async fn handle(self, admin: &AdminHandler, call: Call) -> Option<Option<u64>> {
        let (shard, group) =
            (admin.led_shard(self.shard)?, admin.replicas.group(group_of(self.shard))?);
        let lost =
            timeout_at(call.deadline, admin.repairer.confirm_lost(&group, &self.blobs)).await;
        let Ok(Some(lost)) = lost else { return Some(None) };
        if lost.is_empty() {
            return Some(Some(0));
        }
        let count = propose(&shard, typed::write_off_blobs(lost), call.deadline).await.ok()?;
        Some(Some(count.into()))
    }
}

/// Marks the blobs that are missing from every replica as permanently lost, if `confirm_plan` is
/// the id of exactly these blobs. Returns the number of marked blobs.
pub(super) async fn accept_blob_loss(
    client: &AdminClient,
    confirm_plan: Option<String>,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = client.topology()?;
    let list_deadline = deadline.min(Instant::now() + LIST_TIMEOUT);
    let requests = topology.shards().map(|shard| async move {
        let (group, request) = (group_of(shard), ListLostBlobs { shard });
        let blobs = client.call_leader(group, Lane::Bulk, request, list_deadline).await;
        blobs.map(|blobs| (shard.0, blobs))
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
        let request = AcceptBlobLoss { shard, blobs: batch.to_vec() };
        let count = client.call_leader(group, Lane::Urgent, request, deadline).await?;
        total += count.ok_or(AdminError::BlobUnavailable(group.0))?;
    }
    Ok(total)
}
