//! Payment for plans through the operator's BTCPay server.
//!
//! An **order** is an entity that records a plan and its configured price. BTCPay creates an
//! invoice for it and sends a webhook when the invoice changes. The webhook only triggers a new
//! fetch of the invoice, and `rules::classify_invoice` decides from that data. A paid order grants
//! its plan exactly once.

mod btcpay;
mod reconcile;
mod routes;
pub(crate) mod rows;
pub(crate) mod rules;

use std::fmt;

use zeroize::Zeroizing;

pub(crate) use crate::plans::amount::Amount;
pub(crate) use btcpay::BtcPayClient;
pub(crate) use reconcile::OrderReconciler;
pub(crate) use rules::OpenOrdersHandler;

/// Connection settings for the BTCPay server.
#[derive(Clone)]
pub struct BillingConfig {
    /// Base URL of the BTCPay server, such as `https://pay.example.org`.
    pub url: String,
    /// Id of the BTCPay store.
    pub store_id: String,
    /// Currency of the plan prices.
    pub currency: String,
    /// API key that needs only the permissions to view and create the store's invoices.
    pub api_key: Zeroizing<String>,
    /// Secrets that verify webhook signatures. There are two during a rotation.
    pub webhook_secrets: Vec<Zeroizing<String>>,
}

impl fmt::Debug for BillingConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BillingConfig").field("url", &self.url).finish_non_exhaustive()
    }
}
