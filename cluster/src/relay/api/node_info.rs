//! This node's health and current settings.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{Quota, RelayHealth, RelayStatus, Settings};
use tokio::time::Instant;

use crate::{
    health::NodeHealth,
    membership::Membership,
    metadata::settings::ClusterSettings,
    model::{DeviceId, MAX_CONTENT_BYTES},
    process::Process,
    readiness::Readiness,
    replicas::Replicas,
};

/// The implementation of [`heliograph_cluster_api::NodeInfo`].
pub(crate) struct NodeInfoApi {
    pub(crate) process: Arc<Process>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) readiness: Arc<Readiness>,
}

impl NodeInfoApi {
    pub(super) fn status(&self) -> RelayStatus {
        let shards_without_leader =
            u32::try_from(self.membership.shards_without_leader()).unwrap_or(u32::MAX);
        let is_degraded = shards_without_leader > 0
            || !self.replicas.is_storage_healthy()
            || self.health.disk.is_stalled()
            || self.membership.topology().is_none();
        let health = if self.membership.is_draining() {
            RelayHealth::Draining
        } else if is_degraded {
            RelayHealth::Degraded
        } else {
            RelayHealth::Online
        };
        let not_ready_reason = self.readiness.redirect_reason();
        RelayStatus { health, shards_without_leader, not_ready_reason }
    }

    pub(super) fn websocket_urls(&self) -> Vec<String> {
        let peers = self.membership.peer_table.client_urls(Instant::now());
        self.process.config.client_url.iter().cloned().chain(peers).collect()
    }

    pub(super) fn settings(&self) -> Arc<Settings> {
        let mut settings = self.read(|settings| Arc::clone(settings.current()));
        // A node that is catching up may not know yet that the limit was raised, and clients do not
        // retry a message that is too large.
        if self.health.is_catching_up() {
            Arc::make_mut(&mut settings).message_size = MAX_CONTENT_BYTES;
        }
        settings
    }

    pub(super) fn dedup_window(&self) -> Duration {
        Duration::from_millis(self.read(|settings| settings.shard_config.dedup_window_ms))
    }

    pub(super) fn quota(&self, device: &DeviceId) -> Quota {
        let Some(topology) = self.membership.topology() else { return Quota::default() };
        let quotas = &topology.settings.device_quotas;
        let lookup = || quotas.get(&topology.key_hasher().mailbox(device)).copied();
        if quotas.is_empty() { Quota::default() } else { lookup().unwrap_or_default() }
    }

    pub(super) fn has_quota_overrides(&self) -> bool {
        self.read(|settings| !settings.device_quotas.is_empty())
    }

    /// Reads from the cluster's settings, or from the configured ones until the cluster is formed.
    fn read<T>(&self, read: impl FnOnce(&ClusterSettings) -> T) -> T {
        let topology = self.membership.topology.borrow();
        read(topology.as_ref().map_or(&self.process.config.settings, |current| &current.settings))
    }
}
