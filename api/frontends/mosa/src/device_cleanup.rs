//! Deletes the key packages and the device list of a device that is banned or loses its id.

use std::sync::Arc;

use heliograph_cluster_api::{ClusterServices, DeviceAdmin, model::DeviceId};
use heliograph_server::Problem;
use tokio::time::Instant;

use crate::{device_lists::DeviceListService, key_packages::KeyPackageService};

/// Deletes the data that a device has published for MLS. All methods are safe to retry.
pub(crate) struct DeviceCleanup {
    relay: Arc<dyn DeviceAdmin>,
    packages: Arc<KeyPackageService>,
    lists: Arc<DeviceListService>,
}

impl DeviceCleanup {
    pub(crate) fn new(
        cluster: &ClusterServices,
        packages: &Arc<KeyPackageService>,
        lists: &Arc<DeviceListService>,
    ) -> Self {
        let (packages, lists) = (Arc::clone(packages), Arc::clone(lists));
        Self { relay: cluster.relay.clone(), packages, lists }
    }

    /// Deletes the key packages of a banned device. The device list stays, because the user's other
    /// devices depend on it.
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
        self.erase(device, owner.map(|owner| owner.registered_ms), deadline).await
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
        kept_owner_ms: Option<u64>,
        deadline: Instant,
    ) -> Result<(), Problem> {
        self.packages.erase(device, kept_owner_ms, deadline).await?;
        self.lists.erase(device, kept_owner_ms, deadline).await
    }
}
