//! Admin API requests for Meshtastic gateways, accounts and billing.

use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

/// The MQTT credentials and settings for a gateway radio.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayCredentials {
    /// The radio's node id, which is also its MQTT user name.
    pub node_id: String,
    /// The MQTT password. Returned only once.
    pub password: String,
    /// The MQTT host to configure on the radio, if the cluster has a single public name.
    pub host: Option<String>,
    /// The MQTT port of the node that handled the request.
    pub port: u16,
    /// Whether the MQTT port uses TLS.
    pub tls: bool,
    /// The required name of the radio's primary channel.
    pub channel: String,
}

impl std::fmt::Debug for GatewayCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GatewayCredentials(…)")
    }
}

/// The status of a radio that has signed in as a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayInfo {
    /// The radio's node id.
    pub node_id: String,
    /// The time of the last sign-in, in Unix seconds.
    pub signed_in: u64,
    /// Number of messages queued for the gateway to transmit.
    pub waiting: u64,
    /// The time the oldest waiting message was queued, in Unix seconds.
    pub waiting_since: Option<u64>,
    /// Number of radios in range of the gateway.
    #[serde(rename = "neighbours")]
    pub neighbors: u64,
    /// Airtime used for Heliograph's packets in the last hour, in seconds.
    #[serde(default)]
    pub airtime_seconds: u64,
    /// Whether an operator has paused the gateway's transmissions.
    pub is_paused: bool,
}

/// A web user's order for a subscription plan, for which the payment is incomplete or too high.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderInfo {
    /// The order id, which also appears on the invoice.
    pub order_id: String,
    /// The id of the invoice on the billing server, if any.
    pub invoice_id: Option<String>,
    /// The name of the subscription plan that the customer ordered.
    pub plan: String,
    /// Number of months ordered.
    pub months: u32,
    /// The price of the order.
    pub amount: String,
    /// The currency of the price.
    pub currency: String,
    /// The payment state of the order: `open` (not paid yet), `odd` (an operator must review the
    /// payment) or `paid`. A paid order is listed only if the customer paid too much.
    pub state: String,
    /// Whether the customer paid more than the price.
    pub is_overpaid: bool,
    /// The creation time, in Unix seconds.
    #[serde(rename = "made")]
    pub created: u64,
}

/// A customer's webhook whose deliveries are failing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookInfo {
    /// The webhook id.
    pub webhook_id: String,
    /// The id of the web user's account that owns the webhook.
    pub account: String,
    /// The host of the webhook URL.
    pub host: Option<String>,
    /// Number of times that sending the oldest undelivered event to the webhook has failed.
    pub failures: u32,
    /// The time of the next attempt to call the webhook, in Unix seconds. `None` if the server has
    /// stopped trying.
    pub next: Option<u64>,
}

#[derive(Deserialize)]
struct WebhookList {
    webhooks: Vec<WebhookInfo>,
}

#[derive(Deserialize)]
struct OrderList {
    orders: Vec<OrderInfo>,
}

#[derive(Deserialize)]
struct GrantResponse {
    until: u64,
}

#[derive(Deserialize)]
struct GatewayList {
    gateways: Vec<GatewayInfo>,
}

/// The delivery status of a message between a web user and a radio.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMessageInfo {
    /// The message id.
    pub message_id: String,
    /// The radio's node id.
    pub node_id: String,
    /// How far the delivery of the message has progressed, such as `DELIVERED`.
    pub state: String,
    /// The delivery states that the message has been in, each with its time.
    pub states: Vec<MeshStateChange>,
    /// The reason for the failure, if delivery failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the message is delayed because no gateway radio is available to transmit it.
    pub is_late: bool,
    /// The Meshtastic id of the first gateway radio that took the message for transmission. After
    /// delivery, the id of the gateway radio that received the recipient's acknowledgment.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_node_id: Option<String>,
}

/// One step in the delivery of a Meshtastic message: the new delivery state, its time and who
/// reported it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStateChange {
    /// The name of the delivery state that the message entered, such as `DELIVERED`.
    pub state: String,
    /// The time of the change, in Unix milliseconds.
    pub at: u64,
    /// Who reported the message's new delivery state: `relay` (this server), `gateway` (a gateway
    /// radio) or `radio` (the other radio).
    pub evidence: String,
}

impl AdminClient {
    /// Adds a radio as a mesh gateway and returns its credentials.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn add_gateway(&self, node_id: &str) -> Result<GatewayCredentials, ClientError> {
        let (method, path) = (Method::POST, "/admin/v1/mesh/gateways");
        let body = json!({ "node_id": node_id });
        parse(&self.client.call_authenticated(method, path, Some(&body), Duration::ZERO).await?)
    }

    /// Grants a plan to a web user for `months` months. Returns the expiry time in Unix seconds.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `validation_failed` if the plan or account does not exist.
    pub async fn grant_plan(
        &self,
        account: &str,
        plan: &str,
        months: u32,
    ) -> Result<u64, ClientError> {
        let (method, path) = (Method::POST, "/admin/v1/mesh/grants");
        let body = json!({ "account": account, "plan": plan, "months": months });
        let response =
            self.client.call_authenticated(method, path, Some(&body), Duration::ZERO).await?;
        parse::<GrantResponse>(&response).map(|grant| grant.until)
    }

    /// Lists the orders for subscription plans whose payment is incomplete or too high.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn orders(&self) -> Result<Vec<OrderInfo>, ClientError> {
        let path = "/admin/v1/mesh/orders";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<OrderList>(&response).map(|response| response.orders)
    }

    /// Lists webhooks whose deliveries are failing.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn failing_webhooks(&self) -> Result<Vec<WebhookInfo>, ClientError> {
        let path = "/admin/v1/mesh/webhooks";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<WebhookList>(&response).map(|response| response.webhooks)
    }

    /// Lists the gateway radios.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn gateways(&self) -> Result<Vec<GatewayInfo>, ClientError> {
        let path = "/admin/v1/mesh/gateways";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<GatewayList>(&response).map(|response| response.gateways)
    }

    /// Revokes a gateway radio's password.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the radio has no password or Meshtastic is not enabled.
    pub async fn remove_gateway(&self, node_id: &str) -> Result<(), ClientError> {
        let node_id = utf8_percent_encode(node_id, NON_ALPHANUMERIC);
        let path = format!("/admin/v1/mesh/gateways/{node_id}");
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Pauses or resumes a gateway's transmissions. Packets from a paused gateway are still
    /// received.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn set_gateway_paused(
        &self,
        node_id: &str,
        is_paused: bool,
    ) -> Result<(), ClientError> {
        let node_id = utf8_percent_encode(node_id, NON_ALPHANUMERIC);
        let path = format!("/admin/v1/mesh/gateways/{node_id}/pause");
        let body = json!({ "is_paused": is_paused });
        self.client
            .call_authenticated(Method::PUT, &path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Credits messages back to a web user's quota for this month.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `validation_failed` if the account does not exist.
    pub async fn refund_messages(&self, account: &str, messages: u32) -> Result<(), ClientError> {
        let body = json!({ "account": account, "messages": messages });
        let path = "/admin/v1/mesh/refunds";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Returns the delivery status of a web user's message, without its content.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the account has no such message.
    pub async fn mesh_message(
        &self,
        account: &str,
        id: &str,
    ) -> Result<MeshMessageInfo, ClientError> {
        let [account, id] =
            [account, id].map(|segment| utf8_percent_encode(segment, NON_ALPHANUMERIC));
        let path = format!("/admin/v1/mesh/accounts/{account}/messages/{id}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }
}
