//! Admin API requests for Meshtastic gateways, accounts and billing.

use std::time::Duration;

use heliograph_mesh_wire::api::{
    AccountStatus, AccountStatusList, AddGatewayRequest, FailingWebhookList, ForgottenRadioKey,
    GatewayCredentials, GatewayInfo, GatewayList, GatewayLoginRequest, GatewayPauseRequest,
    GrantRequest, GrantResponse, MessageStatus, OrderList, PinKeyRequest, PruneAccountsRequest,
    PrunedAccounts, RefundRequest,
};
use http::Method;

use crate::{
    AdminClient, ClientError,
    rest::{escape, parse},
};

/// Returns the path of the page of `list` that follows `cursor`.
fn page_path(list: &str, cursor: Option<&str>) -> String {
    let cursor = escape(cursor.unwrap_or_default());
    format!("/admin/v1/mesh/{list}?cursor={cursor}")
}

impl AdminClient {
    /// Adds a radio as a mesh gateway and returns its credentials.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled, and with `validation_failed` if a radio cannot
    /// store the cluster's address.
    pub async fn add_gateway(
        &self,
        request: &AddGatewayRequest,
    ) -> Result<GatewayCredentials, ClientError> {
        self.client.send_json(Method::POST, "/admin/v1/mesh/gateways", request).await
    }

    /// Admits a mesh gateway on the MQTT login of the gateway `login`.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `validation_failed` if `login` has no password or no room for another gateway.
    pub async fn admit_gateway(&self, node_id: &str, login: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/mesh/gateways/{}/login", escape(node_id));
        let body = GatewayLoginRequest { login: login.into() };
        self.call_json(Method::PUT, &path, &body, Duration::ZERO).await.map(drop)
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
    ) -> Result<GrantResponse, ClientError> {
        let body = GrantRequest { account: account.into(), plan: plan.into(), months };
        self.client.send_json(Method::POST, "/admin/v1/mesh/grants", &body).await
    }

    /// Lists one page of the orders for subscription plans whose payment is incomplete or too high.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn orders(&self, cursor: Option<&str>) -> Result<OrderList, ClientError> {
        self.client.get(&page_path("orders", cursor)).await
    }

    /// Lists one page of the webhooks whose deliveries are failing.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn failing_webhooks(
        &self,
        cursor: Option<&str>,
    ) -> Result<FailingWebhookList, ClientError> {
        self.client.get(&page_path("webhooks", cursor)).await
    }

    /// Lists one page of the gateway radios.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn gateways(&self, cursor: Option<&str>) -> Result<GatewayList, ClientError> {
        self.client.get(&page_path("gateways", cursor)).await
    }

    /// Returns the status and diagnosis of a gateway radio.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn gateway(&self, node_id: &str) -> Result<GatewayInfo, ClientError> {
        self.client.get(&format!("/admin/v1/mesh/gateways/{}", escape(node_id))).await
    }

    /// Revokes a gateway radio's password, or its admission on another gateway's login.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the radio has neither, or if Meshtastic is not enabled.
    pub async fn remove_gateway(&self, node_id: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/mesh/gateways/{}", escape(node_id));
        self.client.send_empty(Method::DELETE, &path).await.map(drop)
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
        let path = format!("/admin/v1/mesh/gateways/{}/pause", escape(node_id));
        let body = GatewayPauseRequest { is_paused };
        self.call_json(Method::PUT, &path, &body, Duration::ZERO).await.map(drop)
    }

    /// Forgets the public key that the cluster has pinned for a Meshtastic radio. Pins
    /// `replacement` instead, or else the next key that the radio announces.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the radio is unknown or Meshtastic is not enabled.
    pub async fn forget_radio_key(
        &self,
        node_id: &str,
        replacement: Option<&str>,
    ) -> Result<ForgottenRadioKey, ClientError> {
        let path = format!("/admin/v1/mesh/nodes/{}/key", escape(node_id));
        let Some(public_key) = replacement.map(str::to_owned) else {
            return parse(&self.client.send_empty(Method::DELETE, &path).await?);
        };
        let body = PinKeyRequest { public_key };
        self.client.send_json(Method::PUT, &path, &body).await
    }

    /// Deletes one page of the Meshtastic accounts that were recently created from a network.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn prune_mesh_accounts(
        &self,
        request: &PruneAccountsRequest,
    ) -> Result<PrunedAccounts, ClientError> {
        self.client.send_json(Method::POST, "/admin/v1/mesh/prune", request).await
    }

    /// Adds `messages` back to the number of Meshtastic messages that a web user may send this
    /// month.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `validation_failed` if the account does not exist.
    pub async fn refund_messages(&self, account: &str, messages: u32) -> Result<(), ClientError> {
        let body = RefundRequest { account: account.into(), messages };
        let path = "/admin/v1/mesh/refunds";
        self.call_json(Method::POST, path, &body, Duration::ZERO).await.map(drop)
    }

    /// Suspends the account of a Meshtastic web user, or lifts its suspension.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `validation_failed` if the account is unknown. The call is safe to retry.
    pub async fn set_account_suspended(
        &self,
        account: &str,
        is_suspended: bool,
    ) -> Result<AccountStatus, ClientError> {
        let path = format!("/admin/v1/mesh/suspensions/{}", escape(account));
        let method = if is_suspended { Method::PUT } else { Method::DELETE };
        parse(&self.client.send_empty(method, &path).await?)
    }

    /// Lists one page of the suspended accounts of Meshtastic web users.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn suspensions(
        &self,
        cursor: Option<&str>,
    ) -> Result<AccountStatusList, ClientError> {
        self.client.get(&page_path("suspensions", cursor)).await
    }

    /// Lists the owner of a virtual node, or the accounts that recently sent unencrypted messages
    /// to a radio.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Meshtastic is not enabled.
    pub async fn node_accounts(&self, node_id: &str) -> Result<AccountStatusList, ClientError> {
        self.client.get(&format!("/admin/v1/mesh/nodes/{}/accounts", escape(node_id))).await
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
    ) -> Result<MessageStatus, ClientError> {
        let [account, id] = [account, id].map(escape);
        self.client.get(&format!("/admin/v1/mesh/accounts/{account}/messages/{id}")).await
    }
}
