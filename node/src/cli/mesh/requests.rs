//! The admin API requests of `heliograph mesh`.

use heliograph_client::AdminClient;
use heliograph_mesh_wire::api::{
    AccountStatus, AccountStatusList, AddGatewayRequest, FailingWebhook, ForgottenRadioKey,
    GatewayCredentials, GatewayInfo, GrantResponse, MessageStatus, OrderInfo, PruneAccountsRequest,
    PrunedAccounts,
};

use crate::{
    cli::cluster::{
        client::{ClusterClient, can_retry_idempotent, was_not_executed},
        listing::Page,
    },
    exit::ExitError,
};

impl ClusterClient {
    /// Authorizes a radio as a Meshtastic gateway and returns its credentials.
    pub(super) async fn add_gateway(
        &self,
        request: &AddGatewayRequest,
    ) -> Result<GatewayCredentials, ExitError> {
        self.call(can_retry_idempotent, async |client| client.add_gateway(request).await).await
    }

    /// Admits a gateway on the MQTT login of another gateway.
    pub(super) async fn admit_gateway(&self, node: &str, login: &str) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.admit_gateway(node, login).await)
            .await
    }

    /// Grants a plan to a web user for the given number of months.
    pub(super) async fn grant_plan(
        &self,
        account: &str,
        plan: &str,
        months: u32,
    ) -> Result<GrantResponse, ExitError> {
        self.call(was_not_executed, async |client| client.grant_plan(account, plan, months).await)
            .await
    }

    /// Returns one page of the orders whose payment is incomplete or too high.
    pub(super) async fn orders(&self, cursor: Option<&str>) -> Result<Page<OrderInfo>, ExitError> {
        let page =
            self.call(can_retry_idempotent, async |client| client.orders(cursor).await).await?;
        Ok((page.orders, page.next))
    }

    /// Returns one page of the webhooks whose deliveries are failing.
    pub(super) async fn failing_webhooks(
        &self,
        cursor: Option<&str>,
    ) -> Result<Page<FailingWebhook>, ExitError> {
        let page = self
            .call(can_retry_idempotent, async |client| client.failing_webhooks(cursor).await)
            .await?;
        Ok((page.webhooks, page.next))
    }

    /// Returns one page of the Meshtastic gateways.
    pub(super) async fn gateways(
        &self,
        cursor: Option<&str>,
    ) -> Result<Page<GatewayInfo>, ExitError> {
        let page =
            self.call(can_retry_idempotent, async |client| client.gateways(cursor).await).await?;
        Ok((page.gateways, page.next))
    }

    /// Returns the status and diagnosis of a Meshtastic gateway radio.
    pub(super) async fn gateway(&self, node: &str) -> Result<GatewayInfo, ExitError> {
        self.call(can_retry_idempotent, async |client| client.gateway(node).await).await
    }

    /// Stops or resumes sending messages through a Meshtastic gateway radio.
    pub(super) async fn pause_gateway(&self, node: &str, is_paused: bool) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| {
            client.set_gateway_paused(node, is_paused).await
        })
        .await
    }

    /// Adds `messages` back to the number of Meshtastic messages that a web user may send this
    /// month.
    pub(super) async fn refund(&self, account: &str, messages: u32) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.refund_messages(account, messages).await)
            .await
    }

    /// Suspends a web user's account, or lifts its suspension.
    pub(super) async fn set_account_suspended(
        &self,
        account: &str,
        is_suspended: bool,
    ) -> Result<AccountStatus, ExitError> {
        let set =
            async |client: AdminClient| client.set_account_suspended(account, is_suspended).await;
        self.call(can_retry_idempotent, set).await
    }

    /// Returns one page of the suspended accounts.
    pub(super) async fn suspensions(
        &self,
        cursor: Option<&str>,
    ) -> Result<Page<AccountStatus>, ExitError> {
        let page = self
            .call(can_retry_idempotent, async |client| client.suspensions(cursor).await)
            .await?;
        Ok((page.accounts, page.next))
    }

    /// Lists the accounts behind a node id.
    pub(super) async fn node_accounts(&self, node: &str) -> Result<AccountStatusList, ExitError> {
        self.call(can_retry_idempotent, async |client| client.node_accounts(node).await).await
    }

    /// Returns the delivery status of a web user's mesh message.
    pub(super) async fn mesh_message(
        &self,
        name: &str,
        id: &str,
    ) -> Result<MessageStatus, ExitError> {
        self.call(can_retry_idempotent, async |client| client.mesh_message(name, id).await).await
    }

    /// Deletes one page of the Meshtastic accounts that match `request`.
    pub(super) async fn prune_mesh_accounts(
        &self,
        request: &PruneAccountsRequest,
    ) -> Result<PrunedAccounts, ExitError> {
        let prune = async |client: AdminClient| client.prune_mesh_accounts(request).await;
        self.call(can_retry_idempotent, prune).await
    }

    /// Forgets the key that is pinned for a Meshtastic radio, and pins `replacement` if it is set.
    pub(super) async fn forget_radio_key(
        &self,
        node: &str,
        replacement: Option<&str>,
    ) -> Result<ForgottenRadioKey, ExitError> {
        self.call(was_not_executed, async |client| client.forget_radio_key(node, replacement).await)
            .await
    }

    /// Removes a Meshtastic gateway radio from the cluster, and revokes its MQTT password.
    pub(super) async fn remove_gateway(&self, node: &str) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.remove_gateway(node).await).await
    }
}
