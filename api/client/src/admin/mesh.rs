//! What operators do about the radios of a mesh, and those who write to them.

use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

/// A radio that an operator lets in as a gateway.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayCredentials {
    /// Its id, which is its user name.
    pub node_id: String,
    /// Its password; shown once.
    pub password: String,
    /// The host to enter, where the cluster has one name.
    pub host: Option<String>,
    /// The port of the node that answered.
    pub port: u16,
    /// Whether that speaks TLS.
    pub tls: bool,
    /// The name that its primary channel must have.
    pub channel: String,
}

impl std::fmt::Debug for GatewayCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("GatewayAccess(…)")
    }
}

/// A radio that has signed in as a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayInfo {
    /// Its id.
    pub node_id: String,
    /// When it did so last, in Unix seconds.
    pub signed_in: u64,
    /// Messages that it is to transmit.
    pub waiting: u64,
    /// Since when the first of them waits, in Unix seconds.
    pub waiting_since: Option<u64>,
    /// Radios that it hears.
    #[serde(rename = "neighbours")]
    pub neighbors: u64,
    /// How many seconds it was in the air within the last hour, with what we gave it.
    #[serde(default)]
    pub airtime_seconds: u64,
    /// Whether an operator has it transmit nothing.
    pub is_paused: bool,
}

/// An order of a plan that is not settled, or was paid too well.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderInfo {
    /// Its id, which the invoice has, too.
    pub order_id: String,
    /// The billing server's invoice, if there is one.
    pub invoice_id: Option<String>,
    /// Which plan.
    pub plan: String,
    /// For so many months.
    pub months: u32,
    /// What it costs.
    pub amount: String,
    /// In which currency.
    pub currency: String,
    /// `open`, `odd` where somebody has to look at it, or `paid` where that was more than asked.
    pub state: String,
    /// Whether more was paid than asked.
    pub is_overpaid: bool,
    /// When it was made, in Unix seconds.
    #[serde(rename = "made")]
    pub created: u64,
}

/// A customer's program that does not take what it is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookInfo {
    /// Its id.
    pub webhook_id: String,
    /// Whose it is.
    pub account: String,
    /// Where it is.
    pub host: Option<String>,
    /// How often the next change was told in vain.
    pub failures: u32,
    /// When it is told again, in Unix seconds; `None` where it is told nothing more.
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

/// Where a web user's message to a radio is, or one from there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshMessageInfo {
    /// Its id.
    pub message_id: String,
    /// The radio at the other end.
    pub node_id: String,
    /// How it is.
    pub state: String,
    /// What it went through.
    pub states: Vec<MeshStateChange>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Whether no gateway is there for it.
    pub is_late: bool,
    /// The gateway that took it first; once it has arrived, the one that heard the radio say so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_node_id: Option<String>,
}

/// A step of a message's way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshStateChange {
    /// Its name.
    pub state: String,
    /// When it was, in Unix milliseconds.
    pub at: u64,
    /// By whose word that is known: `relay`, `gateway` or `radio`.
    pub evidence: String,
}

impl AdminClient {
    /// Lets a radio in as a gateway of the mesh.
    ///
    /// # Errors
    /// As all calls; refused with `not_found` where nodes have no mesh gateway.
    pub async fn add_gateway(&self, node_id: &str) -> Result<GatewayCredentials, ClientError> {
        let (method, path) = (Method::POST, "/admin/v1/mesh/gateways");
        let body = json!({ "node_id": node_id });
        parse(&self.client.call_authenticated(method, path, Some(&body), Duration::ZERO).await?)
    }

    /// Gives a web user of the mesh a plan for so many months; answers until when it lasts, in Unix seconds.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`]; refused with `validation_failed` where there is no such plan or account.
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

    /// Lists orders that are not settled, or were paid too well.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn orders(&self) -> Result<Vec<OrderInfo>, ClientError> {
        let path = "/admin/v1/mesh/orders";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<OrderList>(&response).map(|response| response.orders)
    }

    /// Lists customers' programs that do not take what they are told.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn failing_webhooks(&self) -> Result<Vec<WebhookInfo>, ClientError> {
        let path = "/admin/v1/mesh/webhooks";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<WebhookList>(&response).map(|response| response.webhooks)
    }

    /// Lists the gateways of the mesh.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn gateways(&self) -> Result<Vec<GatewayInfo>, ClientError> {
        let path = "/admin/v1/mesh/gateways";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<GatewayList>(&response).map(|response| response.gateways)
    }

    /// Ends a gateway's password.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`]; refused with `not_found` where it has none, too.
    pub async fn remove_gateway(&self, node_id: &str) -> Result<(), ClientError> {
        let node_id = utf8_percent_encode(node_id, NON_ALPHANUMERIC);
        let path = format!("/admin/v1/mesh/gateways/{node_id}");
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Has a gateway transmit nothing, or go on; it is listened to all the while.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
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

    /// Gives a web user messages of this month back.
    ///
    /// # Errors
    /// See [`AdminClient::grant_plan`].
    pub async fn refund_messages(&self, account: &str, messages: u32) -> Result<(), ClientError> {
        let body = json!({ "account": account, "messages": messages });
        let path = "/admin/v1/mesh/refunds";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Tells where a web user's message is, and nothing of what it says.
    ///
    /// # Errors
    /// See [`AdminClient::grant_plan`]; refused with `not_found` where the account has no such message.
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
