//! Deletes the key packages of a device that loses its id to another key, and unbinds the id.

use std::sync::Arc;

use heliograph_cluster_api::{ClusterServices, DeviceAdmin, model::DeviceId};
use heliograph_server::Problem;
use tokio::time::Instant;

use crate::{key_packages::KeyPackageService, users::UserService};

/// Deletes the data that a device has published for MLS. All methods are safe to retry.
pub(crate) struct DeviceCleanup {
    relay: Arc<dyn DeviceAdmin>,
    packages: Arc<KeyPackageService>,
    pub(crate) users: Arc<UserService>,
}

impl DeviceCleanup {
    pub(crate) fn new(
        cluster: &ClusterServices,
        packages: &Arc<KeyPackageService>,
        users: &Arc<UserService>,
    ) -> Self {
        let (packages, users) = (Arc::clone(packages), Arc::clone(users));
        Self { relay: cluster.relay.clone(), packages, users }
    }

    /// Deletes the data of the id's previous owner. The data of the current owner stays, because a
    /// repeated takeover request can arrive after that owner has published.
    pub(crate) async fn after_takeover(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let owner = self.relay.device(device, deadline).await?;
        self.packages.erase(device, owner.as_ref().map(|it| it.registered_ms), deadline).await?;
        self.users.unbind(device, owner.and_then(|owner| owner.proven_key)).await
    }
}
