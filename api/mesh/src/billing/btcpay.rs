//! BTCPay Server's Greenfield API, as far as orders need it: <https://docs.btcpayserver.org/API/Greenfield/v1/>.

use std::time::Duration;

use heliograph_egress::{EgressClient, EgressPolicy, RequestLimits};
use heliograph_server::Problem;
use http::{HeaderValue, Method, Request, StatusCode, header};
use http_body_util::Full;
use ring::hmac;
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{Amount, BillingConfig, rows::OrderRow};
use crate::codes;

/// What the server may take. An invoice has a few KiB, and metadata of ours alone.
const REQUEST_LIMITS: RequestLimits =
    RequestLimits { timeout: Duration::from_secs(10), max_body_bytes: 1024 * 1024 };
/// What a webhook's signature begins with.
const SIGNATURE_PREFIX: &str = "sha256=";

/// Where an invoice is. What later releases add is as good as new.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub(super) enum InvoiceStatus {
    /// Paid, and certain.
    Settled,
    /// Nobody paid in time.
    Expired,
    /// What was paid never became certain.
    Invalid,
    /// Not yet.
    #[serde(other)]
    New,
}

/// An invoice as the server tells it.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Invoice {
    pub(super) id: String,
    pub(super) status: InvoiceStatus,
    #[serde(default)]
    additional_status: String,
    amount: Value,
    pub(super) currency: String,
    #[serde(default)]
    checkout_link: String,
    #[serde(default)]
    metadata: Value,
}

impl Invoice {
    /// The order that it is for.
    pub(super) fn order_id(&self) -> Option<&str> {
        self.metadata["orderId"].as_str()
    }

    /// What it asks for.
    pub(super) fn amount(&self) -> Option<Amount> {
        match &self.amount {
            Value::String(text) => text.parse().ok(),
            Value::Number(number) => number.to_string().parse().ok(),
            _ => None,
        }
    }

    /// Whether money came that did not settle it.
    pub(super) fn has_irregular_payment(&self) -> bool {
        matches!(self.additional_status.as_str(), "PaidPartial" | "PaidLate" | "PaidOver")
    }

    /// Whether more came than it asks for.
    pub(super) fn is_overpaid(&self) -> bool {
        self.additional_status == "PaidOver"
    }

    /// Its id, and where it is paid.
    pub(super) fn into_id_and_checkout_link(self) -> (String, String) {
        (self.id, self.checkout_link)
    }
}

/// Why the server did not do it.
#[derive(Debug, thiserror::Error)]
pub(super) enum BtcPayError {
    /// No answer, or one that is none: it is unknown whether it was done.
    #[error("the billing server does not answer")]
    Unavailable,
    /// It has no such invoice.
    #[error("the billing server knows no such invoice")]
    NotFound,
    /// It does not do it for us: the key, the store or the address is wrong.
    #[error("the billing server refuses it ({0})")]
    Rejected(StatusCode),
}

impl From<BtcPayError> for Problem {
    fn from(error: BtcPayError) -> Self {
        match error {
            BtcPayError::NotFound => codes::NOT_FOUND.into(),
            BtcPayError::Unavailable => codes::BILLING_AWAY.into(),
            BtcPayError::Rejected(status) => {
                // Somebody has to change the configuration.
                tracing::error!(%status, "the billing server refuses what the gateway asks for");
                codes::BILLING_AWAY.into()
            }
        }
    }
}

/// The operator's server.
pub(crate) struct BtcPayClient {
    pub(super) config: BillingConfig,
    egress: EgressClient,
    webhook_keys: Vec<hmac::Key>,
}

impl BtcPayClient {
    pub(crate) fn new(config: BillingConfig) -> Self {
        let key = |secret: &zeroize::Zeroizing<String>| {
            hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
        };
        let webhook_keys = config.webhook_secrets.iter().map(key).collect();
        Self { config, egress: EgressClient::new(EgressPolicy::allow_all()), webhook_keys }
    }

    /// What prices are in.
    pub(crate) fn currency(&self) -> &str {
        &self.config.currency
    }

    /// Whether the server signed a webhook's body, as it came.
    pub(super) fn verify_webhook_signature(&self, body: &[u8], signature: &str) -> bool {
        let signature =
            signature.strip_prefix(SIGNATURE_PREFIX).and_then(|hex| hex::decode(hex).ok());
        signature.is_some_and(|signature| {
            self.webhook_keys.iter().any(|key| hmac::verify(key, body, &signature).is_ok())
        })
    }

    /// Makes an invoice for an order. The server knows no repetition: ask for the order's before.
    pub(super) async fn create_invoice(
        &self,
        order_id: &str,
        order: &OrderRow,
        redirect_url: Option<&str>,
    ) -> Result<Invoice, BtcPayError> {
        let body = json!({
            "amount": order.amount.to_string(),
            "currency": order.currency,
            "metadata": { "orderId": order_id, "itemDesc": order.plan },
            "checkout": { "redirectURL": redirect_url, "redirectAutomatically": redirect_url.is_some() },
        });
        self.request(Method::POST, "", Some(&body)).await
    }

    /// The invoices of an order: more than one where an answer got lost.
    pub(super) async fn list_invoices(&self, order_id: &str) -> Result<Vec<Invoice>, BtcPayError> {
        self.request(Method::GET, &format!("?orderId={order_id}"), None).await
    }

    async fn request<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<T, BtcPayError> {
        let BillingConfig { url, store_id, api_key, .. } = &self.config;
        let url = format!("{}/api/v1/stores/{store_id}/invoices{path}", url.trim_end_matches('/'));
        let mut authorization = HeaderValue::from_str(&format!("token {}", api_key.trim()))
            .map_err(|_| BtcPayError::Rejected(StatusCode::UNAUTHORIZED))?;
        authorization.set_sensitive(true);
        let request = Request::builder()
            .method(method)
            .uri(url)
            .header(header::AUTHORIZATION, authorization)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Full::from(body.map(Value::to_string).unwrap_or_default()))
            .map_err(|_| BtcPayError::Rejected(StatusCode::BAD_REQUEST))?;
        // Late or not at all: it is unknown whether it was done.
        let response = self
            .egress
            .send(request, REQUEST_LIMITS)
            .await
            .map_err(|_| BtcPayError::Unavailable)?;
        match response.status() {
            StatusCode::NOT_FOUND => Err(BtcPayError::NotFound),
            status if status.is_client_error() => Err(BtcPayError::Rejected(status)),
            _ => serde_json::from_slice(response.body()).map_err(|_| BtcPayError::Unavailable),
        }
    }
}
