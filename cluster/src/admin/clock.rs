//! Carries out an operator's confirmation or reset of the date in every shard.

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_cluster_api::admin::{AdminError, ClockAction};
use heliograph_transport::Lane;
use tokio::time::Instant;

use super::{
    client::call_leader,
    wire::{AdminRequest, AdminResponse},
};
use crate::{
    machine::{ClockCommand, Command, Outcome},
    metadata::{features::Feature, group_ids::group_of},
    model::ShardId,
    node::context::Context,
    shard::time::WallClocks,
};

/// Sends `action` to the leader of every shard. Returns the number of shards that changed.
pub(super) async fn adjust(
    context: &Arc<Context>,
    action: ClockAction,
    deadline: Instant,
) -> Result<u64, AdminError> {
    let topology = context.topology().ok_or(AdminError::NotBootstrapped)?;
    if !topology.has_feature(Feature::ClockJumps) {
        return Err(AdminError::SettingUnsupported);
    }
    let requests = topology.shards().map(|shard| async move {
        let request = AdminRequest::AdjustClock { shard: shard.0, action };
        match call_leader(context, group_of(shard), Lane::Urgent, &request, deadline).await {
            Some(AdminResponse::ClockAdjusted(is_adjusted)) => Ok(u64::from(is_adjusted)),
            Some(AdminResponse::ClocksDisagree) => Err(AdminError::ClocksDisagree),
            _ => Err(AdminError::GroupWithoutLeader(group_of(shard).0)),
        }
    });
    join_all(requests).await.into_iter().sum()
}

/// Proposes `action` to a shard that this node leads. Returns `None` if the outcome is unknown.
pub(super) async fn adjust_local(
    context: &Context,
    shard: u16,
    action: ClockAction,
    deadline: Instant,
) -> Option<AdminResponse> {
    let shard = context.shards.get(ShardId(shard)).filter(|shard| shard.fence().is_some());
    let Some(shard) = shard else { return Some(AdminResponse::NotLeader) };
    let Some(wall_ms) = WallClocks::read(context).majority_ms() else {
        return Some(AdminResponse::ClocksDisagree);
    };
    let command = Command::Clock(ClockCommand { wall_ms, action: Some(action) });
    match shard.propose(command, deadline).await {
        Ok(Outcome::ClockAdjusted(is_adjusted)) => Some(AdminResponse::ClockAdjusted(is_adjusted)),
        _ => None,
    }
}
