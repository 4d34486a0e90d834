//! Configuration of the mesh frontend.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::{Channel, MAX_HOPS};
use heliograph_server::{Security, Subnet};
use http::Uri;

use crate::{auth::ExternalIssuer, billing::BillingConfig, plans::Plan};

/// Configuration of the mesh frontend on one cluster node.
#[derive(Clone, Debug)]
pub struct MeshConfig {
    /// Address of the MQTT listener that gateways connect to.
    pub listen: SocketAddr,
    /// Whether and how the MQTT listener uses TLS. Radios on private or trusted networks may
    /// connect without TLS, because some radio hardware does not support TLS.
    pub security: Security,
    /// Name of the mesh's primary channel, as configured on the radios.
    pub channel: String,
    /// The channel key in Base64, as radios display it. It is used only to read acknowledgments,
    /// node info and positions.
    pub channel_key: String,
    /// Networks from which gateways can connect without a password.
    pub trusted_networks: Vec<Subnet>,
    /// Private networks in which webhook endpoints, push services and token issuers are allowed.
    pub networks: Vec<Subnet>,
    /// Operator contact that is sent to push services: a `mailto:` or `https:` URL.
    pub contact: Option<String>,
    /// External identity providers whose tokens are accepted.
    pub issuers: Vec<ExternalIssuer>,
    /// Public URL of the cluster. Its host name is part of the text that clients sign to log in, so
    /// the signature is valid only for this host.
    pub public_url: Option<String>,
    /// Maximum hop limit of a web user's message, from 0 to 7.
    pub max_hops: u32,
    /// Words that are rejected in plaintext messages and web user names. Encrypted messages cannot
    /// be checked.
    pub blocked_words: Vec<String>,
    /// Whether a built-in list of spam phrases and insults is rejected like the blocked words.
    pub spam_filter: bool,
    /// The available plans. If empty, accounts have no quotas.
    pub plans: Vec<Plan>,
    /// The payment server. If `None`, plans cannot be bought.
    pub billing: Option<BillingConfig>,
    /// Timeout for a request to the cluster.
    pub request_timeout: Duration,
}

impl MeshConfig {
    /// Creates a configuration that listens on `listen` and matches the factory settings of radios.
    pub fn new(listen: SocketAddr) -> Self {
        Self {
            listen,
            security: Security::Plaintext,
            channel: "LongFast".into(),
            channel_key: "AQ==".into(),
            trusted_networks: Vec::new(),
            networks: Vec::new(),
            contact: None,
            issuers: Vec::new(),
            public_url: None,
            max_hops: MAX_HOPS,
            blocked_words: Vec::new(),
            spam_filter: true,
            plans: Vec::new(),
            billing: None,
            request_timeout: Duration::from_secs(10),
        }
    }

    /// Returns the host of [`MeshConfig::public_url`].
    pub(crate) fn public_host(&self) -> Option<String> {
        let url = self.public_url.as_ref()?.parse::<Uri>().ok()?;
        url.host().map(str::to_owned)
    }

    pub(crate) fn validate_plans(&self) -> Result<(), MeshConfigError> {
        let has_invalid_price = |plan: &Plan| plan.price.is_some() && plan.price().is_none();
        if self.plans.iter().any(has_invalid_price) {
            return Err(MeshConfigError::InvalidPrice);
        }
        let names: BTreeSet<_> = self.plans.iter().map(|plan| &plan.name).collect();
        if names.len() < self.plans.len() { Err(MeshConfigError::DuplicatePlan) } else { Ok(()) }
    }

    pub(crate) fn parse_channel(&self) -> Result<Channel, MeshConfigError> {
        let key = STANDARD
            .decode(self.channel_key.trim())
            .map_err(|_| MeshConfigError::InvalidChannelKey)?;
        Channel::new(&self.channel, &key).map_err(|_| MeshConfigError::InvalidChannelKey)
    }
}

/// An invalid value in the mesh configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MeshConfigError {
    /// The channel key is not valid Base64 or is too long.
    #[error("the channel key must be Base64 of at most 32 bytes, as radios display it")]
    InvalidChannelKey,
    /// A plan's price is not a positive amount.
    #[error("a plan's `price` must be an amount above 0, like \"4.99\"")]
    InvalidPrice,
    /// Two plans have the same name.
    #[error("two plans have the same `name`")]
    DuplicatePlan,
}
