//! Admin API requests for Meshtastic gateways, accounts and billing.

use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

/// The MQTT credentials and settings for a gateway: a Meshtastic radio that connects its mesh to
/// the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayCredentials {
    /// The Meshtastic id of the gateway radio. The radio also uses this id as its MQTT user name.
    pub node_id: String,
    /// The MQTT password. Returned only once.
    pub password: String,
    /// The MQTT host to configure on the radio, if the cluster has a single public name.
    pub host: Option<String>,
    /// The MQTT port of the node that handled the request.
    pub port: u16,
    /// Whether the MQTT port uses TLS.
    pub tls: bool,
    /// The name that the primary Meshtastic channel must have on the gateway radio.
    pub channel: String,
}

impl std::fmt::Debug for GatewayCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GatewayCredentials(…)")
    }
}

/// The status of a Meshtastic radio that has signed in as a gateway between its mesh and the
/// cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayInfo {
    /// The Meshtastic id of the gateway radio, such as `!a1b2c3d4`.
    pub node_id: String,
    /// The time at which the gateway radio last signed in to the cluster, in Unix seconds.
    pub signed_in: u64,
    /// Number of messages that wait for this gateway radio to transmit them.
    pub waiting: u64,
    /// The time since which the oldest message has been waiting for this gateway radio, in Unix
    /// seconds.
    pub waiting_since: Option<u64>,
    /// Number of other Meshtastic radios within radio range of this gateway radio.
    #[serde(rename = "neighbours")]
    pub neighbors: u64,
    /// Number of seconds that this gateway radio spent transmitting Heliograph's packets in the
    /// last hour.
    #[serde(default)]
    pub airtime_seconds: u64,
    /// Whether an operator has told the cluster to stop transmitting through this gateway radio.
    pub is_paused: bool,
}

/// A web user's order for a subscription plan, for which the payment is incomplete or too high.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderInfo {
    /// The id of the order for a subscription plan. The id also appears on the invoice.
    pub order_id: String,
    /// The id of this order's invoice on the billing server, if the order has an invoice.
    pub invoice_id: Option<String>,
    /// The name of the subscription plan that the web user ordered.
    pub plan: String,
    /// Number of months for which the web user ordered the subscription plan.
    pub months: u32,
    /// The price of the ordered subscription plan.
    pub amount: String,
    /// The currency in which the subscription order is priced.
    pub currency: String,
    /// The payment state of the order: `open` (not paid yet), `odd` (an operator must review the
    /// payment) or `paid`. A paid order is listed only if the customer paid too much.
    pub state: String,
    /// Whether the customer paid more than the price of the subscription order.
    pub is_overpaid: bool,
    /// The time at which the subscription order was created, in Unix seconds.
    #[serde(rename = "made")]
    pub created: u64,
}

/// A web user's webhook to which the cluster currently fails to deliver events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookInfo {
    /// The id of the failing webhook.
    pub webhook_id: String,
    /// The id of the web user's account that owns the webhook.
    pub account: String,
    /// The host name in the URL of the failing webhook.
    pub host: Option<String>,
    /// Number of times that sending the oldest undelivered event to the webhook has failed.
    pub failures: u32,
    /// The time of the next attempt to call the failing webhook, in Unix seconds. `None` if the
    /// server has stopped retrying.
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
    /// The id of the message between a web user and a Meshtastic radio.
    pub message_id: String,
    /// The Meshtastic id of the radio that sends or receives the message.
    pub node_id: String,
    /// How far the delivery of the message has progressed, such as `DELIVERED`.
    pub state: String,
    /// The delivery states that the message has been in, each with its time.
    pub states: Vec<MeshStateChange>,
    /// The reason why the Meshtastic message could not be delivered, if its delivery failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether the message is delayed because no radio that connects the mesh to the cluster is
    /// available to transmit it.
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
    /// The name of the new delivery state of the Meshtastic message, such as `DELIVERED`.
    pub state: String,
    /// The time at which the message's delivery state changed, in Unix milliseconds.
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

    /// Gives a Meshtastic web user a subscription plan for `months` months. Returns the time at
    /// which the plan expires, in Unix seconds.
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

    /// Stops or resumes sending messages through a Meshtastic gateway radio. The cluster still
    /// receives packets from a paused radio.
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

    /// Adds `messages` back to the number of Meshtastic messages that a web user may send this
    /// month.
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
