//! What can be set of the mesh gateway.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::{Channel, MAX_HOPS};
use heliograph_server::{Security, Subnet};
use http::Uri;

use crate::{accounts::ExternalIssuer, billing::BillingConfig, plans::Plan};

/// The mesh gateway of a node.
#[derive(Clone, Debug)]
pub struct MeshConfig {
    /// Where radios on the Internet reach it by MQTT.
    pub listen: SocketAddr,
    /// What secures that port. Radios on private addresses, and in trusted networks, may leave it out: some boards have
    /// no TLS.
    pub security: Security,
    /// The name of the mesh's primary channel, as radios have it.
    pub channel: String,
    /// The channel's key in Base64, as radios show it. With it acknowledgements and names are read, and nothing else.
    pub channel_key: String,
    /// Networks from which gateways need no password.
    pub trusted_networks: Vec<Subnet>,
    /// Networks of one's own in which webhooks, push services and issuers may be.
    pub networks: Vec<Subnet>,
    /// What push services may write to: a `mailto:` or `https:` address.
    pub contact: Option<String>,
    /// Who else says who somebody is.
    pub issuers: Vec<ExternalIssuer>,
    /// Where web users reach the cluster: they sign for that host alone.
    pub public_url: Option<String>,
    /// Over how many radios a web user's message goes at most: 0 to 7.
    pub max_hops: u32,
    /// Words that no text has which a gateway sends in its own name, and no web user's name. What is sealed nobody can look
    /// at.
    pub blocked_words: Vec<String>,
    /// What accounts may do; all that they like without any.
    pub plans: Vec<Plan>,
    /// Where plans are paid; nowhere without.
    pub billing: Option<BillingConfig>,
    /// How long the cluster may take for a request.
    pub request_timeout: Duration,
}

impl MeshConfig {
    /// A gateway that listens there, for a mesh as radios come out of the box.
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
            plans: Vec::new(),
            billing: None,
            request_timeout: Duration::from_secs(10),
        }
    }

    /// The host of [`MeshConfig::public_url`].
    pub(crate) fn public_host(&self) -> Option<String> {
        let url = self.public_url.as_ref()?.parse::<Uri>().ok()?;
        url.host().map(str::to_owned)
    }

    /// Whole words, in capitals or not.
    pub(crate) fn contains_blocked_word(&self, text: &str) -> bool {
        let words: Vec<_> =
            text.split(|c: char| !c.is_alphanumeric()).map(str::to_lowercase).collect();
        self.blocked_words.iter().any(|blocked| words.contains(&blocked.to_lowercase()))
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

/// A setting that cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MeshConfigError {
    /// The channel's key.
    #[error("the channel's key must be Base64 of at most 32 bytes, as radios show it")]
    InvalidChannelKey,
    /// A plan's price.
    #[error("a plan's `price` must be an amount above 0, like \"4.99\"")]
    InvalidPrice,
    /// Two plans of one name.
    #[error("two plans have the same `name`")]
    DuplicatePlan,
}
