//! Plans that are paid for, by a BTCPay server of the operator's.
//!
//! An **order** is an entity: what somebody wants, at the price of our own table. The server makes an invoice for it and
//! tells us by webhook when that changes; what it tells is a hint to ask it again ([`btcpay`]). [`rules::judge`] decides
//! by the invoice alone, an order is paid once, and its account is told so by the cluster.

mod amount;
mod btcpay;
mod reconcile;
mod routes;
pub(crate) mod rows;
pub(crate) mod rules;

use std::fmt;

use zeroize::Zeroizing;

pub(crate) use amount::Amount;
pub(crate) use btcpay::BtcPayClient;
pub(crate) use reconcile::OrderReconciler;
pub(crate) use rules::OpenOrdersHandler;

/// Where invoices are made and paid.
#[derive(Clone)]
pub struct BillingConfig {
    /// The BTCPay server, such as `https://pay.example.org`.
    pub url: String,
    /// The store's id there.
    pub store_id: String,
    /// What our prices are in.
    pub currency: String,
    /// A key that may view and create invoices of the store, and nothing else.
    pub api_key: Zeroizing<String>,
    /// What webhooks are signed with; two of them while one takes the other's place.
    pub webhook_secrets: Vec<Zeroizing<String>>,
}

impl fmt::Debug for BillingConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Billing").field("url", &self.url).finish_non_exhaustive()
    }
}
