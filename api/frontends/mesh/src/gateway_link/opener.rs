//! Creates the state of a gateway whose login has been checked.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_cluster_api::entities::{Transaction, TxnError};
use parking_lot::Mutex;

use super::{
    channels::GatewayChannels, connection::ConnectedGateway, observed_link::ObservedLink,
    reporter::GatewayReporter, topic_root::TopicRoot, uplink::UplinkHandler,
};
use crate::{
    channel_catalog::ChannelNumber,
    cluster::{ClusterClient, ClusterError},
    gateways::transactions,
    model::{
        gateway::{PasswordHash, gateway_entity},
        link_report::LinkReport,
    },
    mqtt::{LoginError, TopicFilters},
    service_node::ServiceNode,
    services::Services,
};

/// The way in which a gateway is connected.
#[derive(Clone, Copy)]
pub(super) enum Access {
    /// The gateway has logged in itself. The hash is `None` on trusted networks.
    Own { password_hash: Option<PasswordHash>, is_broker: bool },
    /// The gateway is admitted on the login of the gateway with this node number.
    Shared(u32),
}

/// The services that every connected gateway uses.
pub(super) struct GatewayOpener {
    pub(super) cluster: Arc<ClusterClient>,
    pub(super) reporter: Arc<GatewayReporter>,
    pub(super) services: Arc<Services>,
    pub(super) service_node: Arc<ServiceNode>,
}

impl From<ClusterError> for LoginError {
    fn from(_: ClusterError) -> Self {
        Self::Unavailable
    }
}

impl GatewayOpener {
    /// Records the login of the gateway `number`, and returns its state.
    pub(super) async fn open(
        &self,
        number: u32,
        access: Access,
    ) -> Result<ObservedLink, LoginError> {
        let (password_hash, is_broker, login) = match access {
            Access::Own { password_hash, is_broker } => (password_hash, is_broker, None),
            Access::Shared(login) => (None, true, Some(login)),
        };
        let entity = gateway_entity(number);
        let watch = self.cluster.entities.watch(&entity).map_err(|_| LoginError::Unavailable)?;
        let record = |txn: &mut Transaction<'_>| {
            transactions::record_login(txn)?;
            Ok::<_, TxnError>(txn.get::<LinkReport>(LinkReport::KEY)?.and_then(|it| it.root))
        };
        let remembered = self.cluster.transact(&entity, record).await?;
        let (services, radios) = (&self.services, self.load_channels(number).await?);
        let observer =
            self.reporter.on_login(number, password_hash, radios.values().copied().collect());
        observer.observe(|observations| {
            (observations.base.is_broker, observations.base.login) = (is_broker, login);
            true
        });
        let channels = GatewayChannels::new(number, Arc::clone(&services.channels), radios);
        let uplink = UplinkHandler::new(number, services, &self.service_node);
        let gateway = ConnectedGateway::new(uplink, password_hash, watch, channels);
        let root = Mutex::new(TopicRoot { remembered, is_broker, ..TopicRoot::default() });
        let link = ObservedLink { number, gateway, observer, root };
        // This puts the remembered root into the connection's first report.
        link.on_filters_changed(TopicFilters::default());
        Ok(link)
    }

    /// Reads which channels the radios in range of the gateway use.
    async fn load_channels(&self, number: u32) -> Result<BTreeMap<u32, ChannelNumber>, LoginError> {
        if let [only] = &self.services.channels.0[..] {
            return Ok([(number, only.number)].into_iter().collect());
        }
        Ok(self.cluster.read(&gateway_entity(number), transactions::neighbor_channels).await?)
    }
}
