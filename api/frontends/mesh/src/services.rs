//! The state that the frontend's HTTP handlers, background tasks and gateways share.

use std::sync::Arc;

use heliograph_egress::EgressClient;
use heliograph_server::DrainController;

use crate::{
    auth::AccountResolver, channel_catalog::ChannelCatalog, cluster::ClusterClient,
    plan_catalog::PlanCatalog, push::PushNotifier, word_filter::WordFilter,
};

/// The clients and settings that several domains use.
pub(crate) struct Services {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) accounts: AccountResolver,
    pub(crate) channels: Arc<ChannelCatalog>,
    pub(crate) plans: PlanCatalog,
    /// Currency of the plan prices, or `None` if billing is not configured.
    pub(crate) currency: Option<String>,
    pub(crate) push: Arc<PushNotifier>,
    /// HTTP client for the URLs of customers' webhooks.
    pub(crate) webhook_client: EgressClient,
    pub(crate) word_filter: WordFilter,
    /// Maximum hop limit of the relay's packets.
    pub(crate) max_hops: u32,
    pub(crate) drain: Arc<DrainController>,
}
