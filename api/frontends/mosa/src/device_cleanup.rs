//! Deletes the key packages of a device that loses its id to another key, and unbinds the id.

use heliograph_cluster_api::model::DeviceId;
use heliograph_server::Problem;
use tokio::time::Instant;

use crate::{gateway::Gateway, key_packages, users};

/// Deletes the data of the id's previous owner. The data of the current owner stays, because a
/// repeated takeover request can arrive after that owner has published. Safe to retry.
pub(crate) async fn after_takeover(
    gateway: &Gateway,
    device: &DeviceId,
    deadline: Instant,
) -> Result<(), Problem> {
    let owner = gateway.relay.device(device, deadline).await?;
    key_packages::erase(gateway, device, owner.as_ref().map(|it| it.registered_ms), deadline)
        .await?;
    users::unbind(gateway, device, owner.and_then(|owner| owner.proven_key)).await
}
