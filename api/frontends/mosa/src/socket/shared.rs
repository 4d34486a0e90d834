//! State that all WebSocket connections of a node share.

use std::sync::Arc;

use heliograph_cluster_api::{ClusterServices, Env, Relay};
use heliograph_server::Pacer;

use crate::{
    auth::delegation::DelegationVerifier,
    bandwidth::DeviceBandwidth,
    config::{MosaConfig, SocketConfig},
    groups::GroupService,
    messages::builder::MessageBuilder,
    public_urls::PublicUrlCache,
    request_checks::Authorizer,
    timeout::RequestTimeout,
};

/// Configuration and services that every WebSocket connection uses.
pub(crate) struct SocketService {
    pub(super) relay: Arc<dyn Relay>,
    pub(super) env: Env,
    pub(super) timeout: RequestTimeout,
    pub(super) config: SocketConfig,
    pub(super) authorizer: Arc<Authorizer>,
    pub(super) bandwidth: Arc<DeviceBandwidth>,
    pub(super) public_urls: Arc<PublicUrlCache>,
    pub(super) message_builder: Arc<MessageBuilder>,
    pub(super) groups: Arc<GroupService>,
    pub(super) delegations: DelegationVerifier,
    /// Paces logins with an API key, and therefore the subscriptions and deliveries that follow.
    /// Resume tickets need no pacing, because a draining node issues them gradually.
    pub(super) logins: Pacer,
}

impl SocketService {
    pub(crate) fn new(
        cluster: &ClusterServices,
        config: &MosaConfig,
        (authorizer, delegations): (&Arc<Authorizer>, DelegationVerifier),
        bandwidth: &Arc<DeviceBandwidth>,
        public_urls: &Arc<PublicUrlCache>,
        message_builder: &Arc<MessageBuilder>,
        groups: &Arc<GroupService>,
    ) -> Self {
        Self {
            relay: Arc::clone(&cluster.relay),
            env: cluster.env.clone(),
            timeout: RequestTimeout(config.request_timeout),
            config: config.socket.clone(),
            authorizer: Arc::clone(authorizer),
            bandwidth: Arc::clone(bandwidth),
            public_urls: Arc::clone(public_urls),
            message_builder: Arc::clone(message_builder),
            groups: Arc::clone(groups),
            delegations,
            logins: Pacer::for_current_runtime(),
        }
    }
}
