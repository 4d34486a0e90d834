//! Authenticates gateways that connect over MQTT.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use futures_util::future::BoxFuture;
use heliograph_cluster_api::{entities::Transaction, storage};
use heliograph_server::{ClientAddr, Subnet};
use metrics::counter;
use tokio::time::Instant;

use super::{
    channels::GatewayChannels, connection::ConnectedGateway, login_limiter::LoginLimiter,
    observed_link::ObservedLink, reporter::GatewayReporter, uplink::UplinkHandler,
};
use crate::{
    channel_catalog::ChannelNumber,
    cluster::ClusterClient,
    gateways::transactions,
    metrics::FAILED_LOGINS,
    model::gateway::{PasswordHash, gateway_entity, hash_password},
    mqtt::{Authenticator, GatewayLink, Login, LoginError},
    plans::PlanCatalog,
    push::PushNotifier,
    service_node::ServiceNode,
};

/// Checks each gateway's login and creates its link to the cluster.
pub(crate) struct GatewayAuthenticator {
    cluster: Arc<ClusterClient>,
    reporter: Arc<GatewayReporter>,
    plans: Arc<PlanCatalog>,
    push: Arc<PushNotifier>,
    service_node: Arc<ServiceNode>,
    /// Networks from which gateways can connect without a password.
    trusted_networks: Vec<Subnet>,
    /// Maximum hop limit of the relay's packets.
    max_hops: u32,
    login_limiter: LoginLimiter,
}

impl GatewayAuthenticator {
    pub(crate) fn new(
        cluster: Arc<ClusterClient>,
        reporter: Arc<GatewayReporter>,
        plans: Arc<PlanCatalog>,
        push: Arc<PushNotifier>,
        service_node: Arc<ServiceNode>,
        trusted_networks: Vec<Subnet>,
        max_hops: u32,
    ) -> Self {
        Self {
            cluster,
            reporter,
            plans,
            push,
            service_node,
            trusted_networks,
            max_hops,
            login_limiter: LoginLimiter::new(),
        }
    }

    /// Checks a gateway's password. An unknown gateway gets the same error as a wrong password.
    async fn check_password(
        &self,
        number: u32,
        presented_hash: PasswordHash,
        client_addr: ClientAddr,
    ) -> Result<(), LoginError> {
        // When too many logins have failed, report that the server is unavailable. A "wrong
        // password" error would make phones stop retrying.
        let check_limit = || {
            if self.login_limiter.allows(client_addr, number, Instant::now()) {
                return Ok(());
            }
            counter!(FAILED_LOGINS, "reason" => "rate-limited").increment(1);
            Err(LoginError::Unavailable)
        };
        check_limit()?;
        let read = |txn: &mut Transaction<'_>| txn.get::<PasswordHash>("");
        let stored_hash = self.cluster.read(&gateway_entity(number), read).await;
        let stored_hash = stored_hash.map_err(|_| LoginError::Unavailable)?;
        // Check the limit on failed logins a second time, now that the password hash has been read.
        // The first check is not enough, because many concurrent password guesses can pass it
        // before any of them is counted.
        check_limit()?;
        // This comparison does not need constant time. It compares two hashes, so its duration
        // reveals nothing about the password.
        if stored_hash != Some(presented_hash) {
            counter!(FAILED_LOGINS, "reason" => "bad-credentials").increment(1);
            if stored_hash.is_some() {
                self.reporter.on_failed_login(number);
            }
            return Err(self.login_limiter.record_failure(client_addr, number, Instant::now()));
        }
        self.login_limiter.record_success(client_addr, number);
        Ok(())
    }

    /// Reads which channels the radios in range of the gateway use.
    async fn load_channels(&self, number: u32) -> Result<BTreeMap<u32, ChannelNumber>, LoginError> {
        if let [only] = &self.reporter.channels.0[..] {
            return Ok([(number, only.number)].into_iter().collect());
        }
        let entity = gateway_entity(number);
        let read = self.cluster.read(&entity, transactions::neighbor_channels);
        read.await.map_err(|_| LoginError::Unavailable)
    }

    fn is_trusted(&self, address: Option<IpAddr>) -> bool {
        let networks = &self.trusted_networks;
        address.is_some_and(|address| networks.iter().any(|network| network.contains(address)))
    }
}

impl Authenticator for GatewayAuthenticator {
    fn authenticate_gateway(
        &self,
        login: Login,
    ) -> BoxFuture<'_, Result<Arc<dyn GatewayLink>, LoginError>> {
        Box::pin(async move {
            let number = login.node_number().ok_or(LoginError::BadCredentials)?.0;
            let entity = gateway_entity(number);
            let is_trusted = self.is_trusted(login.peer.address);
            let presented_hash = (!is_trusted).then(|| hash_password(&login.password));
            if let Some(presented_hash) = presented_hash {
                self.check_password(number, presented_hash, login.peer.client_addr).await?;
            }
            // A gateway in a trusted network can log in under any node number.
            match is_trusted {
                true => storage::identify_group("mesh gateways"),
                false => storage::identify_group(&format!("mesh gateway {number}")),
            }
            let watch =
                self.cluster.entities.watch(&entity).map_err(|_| LoginError::Unavailable)?;
            let recorded = self.cluster.transact(&entity, transactions::record_login);
            recorded.await.map_err(|_| LoginError::Unavailable)?;
            let uplink = UplinkHandler::new(
                number,
                Arc::clone(&self.cluster),
                Arc::clone(&self.plans),
                Arc::clone(&self.push),
                Arc::clone(&self.service_node),
            );
            let (radios, channels) =
                (self.load_channels(number).await?, Arc::clone(&self.reporter.channels));
            let observer =
                self.reporter.on_login(number, presented_hash, radios.values().copied().collect());
            let gateway = ConnectedGateway::new(
                number,
                presented_hash,
                watch,
                uplink,
                Arc::clone(&self.cluster),
                GatewayChannels::new(number, Arc::clone(&channels), radios),
                Arc::clone(&self.service_node),
            )
            .with_max_hops(self.max_hops);
            let link: Arc<dyn GatewayLink> =
                Arc::new(ObservedLink { number, gateway, observer, channels });
            Ok(link)
        })
    }
}
