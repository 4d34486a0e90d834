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
    let kept = owner.as_ref().map(|owner| owner.registration_id);
    key_packages::erase(gateway, device, kept, deadline).await?;
    users::unbind(gateway, device, owner.and_then(|owner| owner.proven_key)).await
}
