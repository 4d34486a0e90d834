//! Client for the invoice endpoints of BTCPay Server's Greenfield API.
//!
//! Reference: `https://docs.btcpayserver.org/API/Greenfield/v1/`.

use std::time::Duration;

use heliograph_egress::{Dependency, EgressClient, EgressPolicy, RequestError, RequestLimits};
use heliograph_server::Problem;
use http::{Method, Request, header};
use http_body_util::Full;
use ring::hmac;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::rows::OrderRow;
use crate::{codes, model::amount::Amount};

/// Time and size limits for BTCPay requests. An invoice is a few KiB and holds only our own
/// metadata.
const REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 1024 * 1024 };
/// Prefix of a webhook's signature header value.
const SIGNATURE_PREFIX: &str = "sha256=";

/// Connection settings for the BTCPay server.
#[derive(Clone, derive_more::Debug)]
#[debug("BillingConfig {{ url: {url:?}, .. }}")]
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

impl BillingConfig {
    /// Checks that the server lists the store's invoices for the API key.
    ///
    /// # Errors
    /// Returns the reason that the request failed. The request is read-only and safe to retry.
    pub async fn check(self) -> Result<(), RequestError> {
        BtcPayClient::new(self).list_page(0, 1).await.map(drop).map_err(|error| error.0)
    }
}

/// Status of a BTCPay invoice. Unknown statuses are treated as `New`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum InvoiceStatus {
    /// The payment is confirmed.
    Settled,
    /// The invoice expired before it was paid in full.
    Expired,
    /// The payment was never confirmed.
    Invalid,
    /// The customer has not paid the invoice yet, or the payment is not confirmed yet.
    #[serde(other)]
    New,
}

/// An invoice as returned by BTCPay.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Invoice {
    pub(super) id: String,
    pub(super) status: InvoiceStatus,
    #[serde(default)]
    additional_status: String,
    #[serde(default)]
    archived: bool,
    amount: Value,
    pub(super) currency: String,
    #[serde(default)]
    pub(super) checkout_link: String,
    #[serde(default)]
    metadata: Value,
}

impl Invoice {
    /// Returns the id of the order that the invoice belongs to.
    pub(super) fn order_id(&self) -> Option<&str> {
        self.metadata["orderId"].as_str()
    }

    /// Returns the encrypted copy of the order that the invoice belongs to.
    pub(super) fn order_copy(&self) -> Option<&str> {
        self.metadata["orderCopy"].as_str()
    }

    /// Returns the invoiced amount.
    pub(super) fn amount(&self) -> Option<Amount> {
        match &self.amount {
            Value::String(text) => text.parse().ok(),
            Value::Number(number) => number.to_string().parse().ok(),
            _ => None,
        }
    }

    /// Returns `true` if the invoice was paid partially, late or in excess.
    pub(super) fn has_irregular_payment(&self) -> bool {
        matches!(self.additional_status.as_str(), "PaidPartial" | "PaidLate" | "PaidOver")
    }

    /// Returns `true` if BTCPay has stopped waiting for the confirmation of a full payment, and the
    /// operator has not dismissed the invoice. BTCPay never settles such an invoice by itself. It
    /// also does not let the operator mark it as invalid again, so archiving dismisses it.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.status == InvoiceStatus::Invalid
            && self.additional_status != "Marked"
            && !self.archived
    }

    /// Returns `true` if more than the invoiced amount was paid.
    pub(super) fn is_overpaid(&self) -> bool {
        self.additional_status == "PaidOver"
    }
}

/// Error from a request to the BTCPay server, which the HTTP client has already logged. The server
/// may still have processed the request.
///
/// No request names a single invoice, so even status 404 means that the URL or the store is wrong.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct BtcPayError(RequestError);

impl From<BtcPayError> for Problem {
    fn from(_: BtcPayError) -> Self {
        codes::BILLING_UNAVAILABLE.into()
    }
}

/// Client for the operator's BTCPay server.
pub(crate) struct BtcPayClient {
    pub(super) config: BillingConfig,
    egress: EgressClient,
}

impl BtcPayClient {
    pub(crate) fn new(config: BillingConfig) -> Self {
        Self { config, egress: EgressClient::new(Dependency::Billing, EgressPolicy::allow_all()) }
    }

    /// Returns `true` if `signature` is valid for the raw webhook body.
    pub(super) fn verify_webhook_signature(&self, body: &[u8], signature: &str) -> bool {
        let signature =
            signature.strip_prefix(SIGNATURE_PREFIX).and_then(|hex| hex::decode(hex).ok());
        let Some(signature) = signature else { return false };
        self.config.webhook_secrets.iter().any(|secret| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
            hmac::verify(&key, body, &signature).is_ok()
        })
    }

    /// Creates an invoice for an order. The call is not idempotent, so check for an existing
    /// invoice first.
    pub(super) async fn create_invoice(
        &self,
        order_id: &str,
        (order, order_copy): (&OrderRow, &str),
        redirect_url: Option<&str>,
    ) -> Result<Invoice, BtcPayError> {
        let body = json!({
            "amount": order.amount.to_string(),
            "currency": order.currency,
            "metadata": { "orderId": order_id, "itemDesc": order.plan, "orderCopy": order_copy },
            "checkout": { "redirectURL": redirect_url, "redirectAutomatically": redirect_url.is_some() },
        });
        self.request(Method::POST, "", Some(&body)).await
    }

    /// Lists an order's invoices. There can be several if a creation response was lost.
    pub(super) async fn list_invoices(&self, order_id: &str) -> Result<Vec<Invoice>, BtcPayError> {
        // An archived invoice can still be paid or reversed.
        self.request(Method::GET, &format!("?orderId={order_id}&includeArchived=true"), None).await
    }

    /// Lists up to `take` invoices of the store, newest first, after the first `skip`. Also returns
    /// the length of the page, which includes any invoices that cannot be parsed.
    pub(super) async fn list_page(
        &self,
        skip: usize,
        take: usize,
    ) -> Result<(Vec<Invoice>, usize), BtcPayError> {
        // Include archived invoices, so that archiving one does not shift the later pages.
        let query = format!("?skip={skip}&take={take}&includeArchived=true");
        let page: Vec<Value> = self.request(Method::GET, &query, None).await?;
        Ok((page.iter().filter_map(|it| Invoice::deserialize(it).ok()).collect(), page.len()))
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, BtcPayError> {
        let BillingConfig { url, store_id, api_key, .. } = &self.config;
        let url = format!("{}/api/v1/stores/{store_id}/invoices{path}", url.trim_end_matches('/'));
        let mut request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::AUTHORIZATION, format!("token {}", api_key.trim()))
            .header(header::CONTENT_TYPE, "application/json");
        if let Some(key) = request.headers_mut().and_then(|it| it.get_mut(header::AUTHORIZATION)) {
            key.set_sensitive(true);
        }
        let request = request.body(Full::from(body.map(Value::to_string).unwrap_or_default()));
        let parse = |body: &[u8]| serde_json::from_slice(body).ok();
        self.egress.fetch(request, REQUEST_LIMITS, parse).await.map_err(BtcPayError)
    }
}
