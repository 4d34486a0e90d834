//! Deletes the key packages of a device that is banned or loses its id, and unbinds a lost id.

use std::sync::Arc;

use heliograph_cluster_api::{ClusterServices, DeviceAdmin, DeviceInfo, model::DeviceId};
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

    /// Deletes the key packages of a banned device.
    pub(crate) async fn after_ban(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        self.packages.withdraw(device, deadline).await
    }

    /// Deletes the data of the id's previous owner. The data of the current owner stays, because a
    /// repeated takeover request can arrive after that owner has published.
    pub(crate) async fn after_takeover(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        let owner = self.relay.device(device, deadline).await?;
        self.erase(device, owner, deadline).await
    }

    /// Deletes the data of a banned device whose id is about to become free.
    pub(crate) async fn before_deletion(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> Result<(), Problem> {
        self.erase(device, None, deadline).await
    }

    async fn erase(
        &self,
        device: &DeviceId,
        kept: Option<DeviceInfo>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        self.packages
            .erase(device, kept.as_ref().map(|owner| owner.registered_ms), deadline)
            .await?;
        self.users.unbind(device, kept.and_then(|owner| owner.proven_key)).await
    }
}
