//! The `[mesh]` configuration section: Meshtastic gateways, token issuers and billing.

use std::{net::SocketAddr, path::PathBuf};

use heliograph_server::Subnet;
use serde::{Deserialize, Serialize};

use crate::frontends::Plan;

/// Settings for the Meshtastic frontend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MeshSection {
    /// The MQTT listen address for gateway radios. Meshtastic is disabled if unset.
    pub(crate) listen: Option<SocketAddr>,
    /// The name of the mesh's primary channel.
    pub(crate) channel: String,
    /// File with the channel key in Base64. Defaults to Meshtastic's public default key.
    pub(crate) channel_key_file: Option<PathBuf>,
    /// Networks from which gateways may connect without a password.
    pub(crate) trusted_networks: Vec<Subnet>,
    /// Private networks in which webhooks, push services and token issuers are allowed, in addition
    /// to the Internet.
    pub(crate) allowed_private_networks: Vec<Subnet>,
    /// Maximum number of times that radios in the mesh may forward a message from a web user.
    pub(crate) max_hops: u32,
    /// Words that are not allowed in web user names, or in texts that a gateway sends under its own
    /// identity.
    pub(crate) blocked_words: Vec<String>,
    /// The subscription plans and their limits. Must be the same on every node.
    pub(crate) plans: Vec<Plan>,
    /// External issuers of authentication tokens. Must be the same on every node.
    pub(crate) issuers: Vec<IssuerSection>,
    /// Settings for selling plans.
    pub(crate) billing: BillingSection,
}

/// An external issuer of authentication tokens, such as an OpenID Connect provider.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct IssuerSection {
    /// The expected `iss` claim.
    pub(crate) issuer: String,
    /// The expected `aud` claim.
    pub(crate) audience: String,
    /// The URL of the issuer's public keys (JWKS).
    #[serde(default)]
    pub(crate) jwks_url: Option<String>,
    /// File with a shared HS256 secret, as an alternative to `jwks-url`.
    #[serde(default)]
    pub(crate) secret_file: Option<PathBuf>,
}

/// Settings for the BTCPay server that handles payments for plans.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct BillingSection {
    /// The URL of the BTCPay server. Billing is disabled if unset.
    pub(crate) url: Option<String>,
    /// The BTCPay store id.
    pub(crate) store: String,
    /// The currency of plan prices.
    pub(crate) currency: String,
    /// File with an API key that may view and create the store's invoices.
    pub(crate) api_key_file: Option<PathBuf>,
    /// File with the webhook secret. Add a second line to rotate the secret.
    pub(crate) webhook_secret_file: Option<PathBuf>,
}

impl Default for BillingSection {
    fn default() -> Self {
        let (store, currency) = (String::new(), "USD".into());
        Self { url: None, store, currency, api_key_file: None, webhook_secret_file: None }
    }
}

impl Default for MeshSection {
    fn default() -> Self {
        Self {
            listen: None,
            channel: "LongFast".into(),
            channel_key_file: None,
            trusted_networks: Vec::new(),
            allowed_private_networks: Vec::new(),
            max_hops: 7,
            blocked_words: Vec::new(),
            plans: Vec::new(),
            issuers: Vec::new(),
            billing: BillingSection::default(),
        }
    }
}
