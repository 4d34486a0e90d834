//! How web users reach the radios of a mesh, and what they pay.

use std::{net::SocketAddr, path::PathBuf};

use heliograph_server::Subnet;
use serde::{Deserialize, Serialize};

use crate::frontends::Plan;

/// How web users reach the radios of a mesh.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MeshSection {
    /// Where radios reach this node by MQTT; without it there is no mesh gateway.
    pub(crate) listen: Option<SocketAddr>,
    /// The name of the mesh's primary channel.
    pub(crate) channel: String,
    /// The file with its key, in Base64 as radios show it; the key that all radios come with when not given.
    pub(crate) channel_key_file: Option<PathBuf>,
    /// Networks from which gateways need no password.
    pub(crate) trusted_networks: Vec<Subnet>,
    /// Networks of one's own in which webhooks, push services and issuers may be, beside the Internet.
    pub(crate) networks: Vec<Subnet>,
    /// Over how many radios a web user's message goes at most.
    pub(crate) hops_max: u32,
    /// Words that no text has which a gateway sends in its own name, and no web user's name.
    pub(crate) refused_words: Vec<String>,
    /// What accounts may do; the same on every node.
    pub(crate) plans: Vec<Plan>,
    /// Who else says who somebody is; the same on every node.
    pub(crate) issuers: Vec<IssuerSection>,
    /// Where plans are paid.
    pub(crate) billing: BillingSection,
}

/// Somebody whose tokens count as the gateway's own do, such as an OpenID Connect provider.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct IssuerSection {
    /// Its name, `iss` in its tokens.
    pub(crate) issuer: String,
    /// For whom they are, `aud` in them.
    pub(crate) audience: String,
    /// Where it tells its public keys (JWKS).
    #[serde(default)]
    pub(crate) keys_url: Option<String>,
    /// In place of that: the file with a secret that both have (HS256).
    #[serde(default)]
    pub(crate) secret_file: Option<PathBuf>,
}

/// A BTCPay server at which plans are paid.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct BillingSection {
    /// Its address; without it nothing is sold.
    pub(crate) url: Option<String>,
    /// The store's id there.
    pub(crate) store: String,
    /// What prices are in.
    pub(crate) currency: String,
    /// The file with a key that may view and create the store's invoices.
    pub(crate) api_key_file: Option<PathBuf>,
    /// The file with the webhook's secret; another line for the next one.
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
            networks: Vec::new(),
            hops_max: 7,
            refused_words: Vec::new(),
            plans: Vec::new(),
            issuers: Vec::new(),
            billing: BillingSection::default(),
        }
    }
}
