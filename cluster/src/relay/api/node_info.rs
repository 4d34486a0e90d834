//! This node's health and current settings.

use std::{net::IpAddr, sync::Arc};

use heliograph_cluster_api::{ClientPolicy, Quota, RelayHealth, RelayStatus, Subnet};
use tokio::time::Instant;

use crate::{
    health::NodeHealth,
    membership::Membership,
    metadata::settings::RuntimeSettings,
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

    pub(super) fn ice_server_urls(&self) -> [Vec<String>; 2] {
        let topology = self.membership.topology();
        let local = &self.process.config.settings.runtime;
        let runtime = topology.as_ref().map_or(local, |current| &current.settings.runtime);
        [runtime.stun_urls.clone(), runtime.turn_urls.clone()]
    }

    pub(super) fn client_policy(&self) -> ClientPolicy {
        let topology = self.membership.topology();
        // Until the cluster is formed, use the settings from the local configuration.
        let local = &self.process.config.settings;
        let settings = topology.as_ref().map_or(local, |current| &current.settings);
        let mut policy = ClientPolicy::from(settings);
        // A node that is catching up may not know yet that the limit was raised, and clients do not
        // retry a message that is too large.
        if self.health.is_catching_up() {
            policy.max_content_bytes = MAX_CONTENT_BYTES;
        }
        policy
    }

    pub(super) fn quota(&self, device: &DeviceId) -> Quota {
        let Some(topology) = self.membership.topology() else { return Quota::default() };
        let quotas = &topology.settings.runtime.quotas;
        let lookup = || quotas.get(&topology.key_hasher().mailbox(device)).copied();
        if quotas.is_empty() { Quota::default() } else { lookup().unwrap_or_default() }
    }

    pub(super) fn is_shared_address(&self, address: IpAddr) -> bool {
        self.is_in_networks(address, |runtime| &runtime.shared_networks)
    }

    pub(super) fn is_banned_address(&self, address: IpAddr) -> bool {
        self.is_in_networks(address, |runtime| &runtime.banned_networks)
    }

    fn is_in_networks(
        &self,
        address: IpAddr,
        networks: impl Fn(&RuntimeSettings) -> &Vec<Subnet>,
    ) -> bool {
        let topology = self.membership.topology();
        let local = &self.process.config.settings;
        let settings = topology.as_ref().map_or(local, |current| &current.settings);
        Subnet::any_contains(networks(&settings.runtime), address)
    }
}
