//! Starts a rebalance at an operator's request.

use std::sync::Arc;

use heliograph_cluster_api::admin::AdminError;
use heliograph_transport::Lane;
use tokio::time::Instant;

use super::{
    client::call_leader,
    wire::{AdminRequest, AdminResponse},
};
use crate::{metadata::group_ids::METADATA_GROUP, node::context::Context};

/// Makes the leader of the metadata group start a rebalance now.
pub(super) async fn rebalance(context: &Arc<Context>, deadline: Instant) -> Result<(), AdminError> {
    context.topology().ok_or(AdminError::NotBootstrapped)?;
    match call_leader(context, METADATA_GROUP, Lane::Urgent, &AdminRequest::Rebalance, deadline)
        .await
    {
        Some(AdminResponse::Started) => Ok(()),
        _ => Err(AdminError::NoLeader),
    }
}

/// Starts a rebalance if this node leads the metadata group.
pub(super) fn rebalance_local(context: &Context) -> AdminResponse {
    match context.group(METADATA_GROUP).and_then(|meta| meta.leased_term()) {
        Some(_) => {
            context.controller.rebalance();
            AdminResponse::Started
        }
        None => AdminResponse::NotLeader,
    }
}
