//! HTTP handlers that add, list, remove and replay webhooks.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_egress::EgressClient;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::{StatusCode, Uri};
use serde::Deserialize;
use serde_json::json;

use super::{
    retry_and_disable::{self, MAX_WEBHOOKS_PER_ACCOUNT},
    rows::webhook_list_entity,
};
use crate::{
    auth::TokenAuthenticator,
    cluster::ClusterClient,
    codes,
    model::account::{AccountRow, account_entity},
    plans::PlanCatalog,
    request::invalid_field,
};

/// Maximum length of a webhook URL.
const MAX_URL_BYTES: usize = 2048;

#[derive(Deserialize)]
struct AddWebhookRequest {
    url: String,
}

#[derive(Deserialize)]
struct ReplayRequest {
    #[serde(default)]
    after: u64,
}

/// Manages each account's webhooks.
pub(crate) struct WebhookService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) plans: Arc<PlanCatalog>,
    /// The client for outgoing HTTP requests. It is used here only to check whether a webhook's URL
    /// is allowed.
    pub(crate) egress: EgressClient,
}

impl WebhookService {
    /// Handles `POST webhooks`: creates a webhook. The response shows its secret only once.
    pub(crate) async fn add_webhook(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let AddWebhookRequest { url } = ctx.json("Send {\"url\": \"https://…\"}.").await?;
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.host().is_some());
        if url.len() > MAX_URL_BYTES || !uri.is_some_and(|uri| self.egress.is_allowed(&uri)) {
            return Err(invalid_field("url", "invalid", "must be a public https:// URL"));
        }
        let (mut id, mut secret) = ([0; 8], [0; 32]);
        self.cluster.env.entropy.fill(&mut id);
        self.cluster.env.entropy.fill(&mut secret);
        let id = hex::encode(id);
        let add = |txn: &mut Transaction<'_>| -> Result<Result<bool, ()>, _> {
            let account: AccountRow = txn.get("")?.unwrap_or_default();
            let now = txn.now()?;
            match self.plans.for_account(&account, now) {
                Some(plan) if !plan.api => Ok(Err(())),
                _ => retry_and_disable::add(txn, &id, (&url, secret)).map(Ok),
            }
        };
        match self.cluster.transact(&account_entity(&account_name), add).await? {
            Err(()) => Err(codes::API_PLAN_REQUIRED.into()),
            Ok(false) => Err(Problem::from(codes::TOO_MANY_WEBHOOKS)
                .extension("webhooks", MAX_WEBHOOKS_PER_ACCOUNT)),
            Ok(true) => {
                let secret = format!("whsec_{}", STANDARD.encode(secret));
                let body = json!({ "webhook_id": id, "secret": secret });
                Ok(json_response(StatusCode::CREATED, &body))
            }
        }
    }

    /// Handles `GET webhooks`: lists the account's webhooks.
    pub(crate) async fn list_webhooks(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let webhooks = self
            .cluster
            .read(&account_entity(&account_name), retry_and_disable::list_for_account)
            .await?;
        let webhooks: Vec<_> = webhooks
            .iter()
            .map(|(id, webhook)| {
                json!({
                    "webhook_id": id,
                    "url": webhook.url,
                    "after": webhook.cursor,
                    "failures": webhook.failures,
                    "is_off": webhook.is_disabled,
                })
            })
            .collect();
        Ok(json_response(StatusCode::OK, &json!({ "webhooks": webhooks })))
    }

    /// Handles the admin route `GET webhooks`: lists failing and disabled webhooks.
    pub(crate) async fn list_failing_webhooks(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let deadline = self.cluster.deadline();
        let mut failing = Vec::new();
        let read = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>([
                retry_and_disable::list_all(txn, true)?,
                retry_and_disable::list_all(txn, false)?,
            ])
        };
        let listed = self.cluster.entities.read(&webhook_list_entity(), deadline, read).await?;
        for (id, owner) in listed.into_iter().flatten() {
            let entity = account_entity(&owner);
            let webhooks = self
                .cluster
                .entities
                .read(&entity, deadline, retry_and_disable::list_for_account)
                .await?;
            let webhook = webhooks
                .into_iter()
                .find(|(existing, _)| *existing == id)
                .map(|(_, webhook)| webhook);
            if let Some(webhook) =
                webhook.filter(|webhook| webhook.is_disabled || webhook.failures > 0)
            {
                failing.push(json!({
                    "webhook_id": id,
                    "account": owner,
                    // Show only the host, because the rest of the URL may contain a secret.
                    "host": webhook.url.parse::<Uri>().ok().as_ref().and_then(Uri::host),
                    "failures": webhook.failures,
                    "next": (!webhook.is_disabled).then_some(webhook.retry_at_ms / 1000),
                }));
            }
        }
        Ok(json_response(StatusCode::OK, &json!({ "webhooks": failing })))
    }

    /// Handles `DELETE webhooks/{webhook}`: removes a webhook.
    pub(crate) async fn remove_webhook(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let id = ctx.path_param("webhook").unwrap_or_default().to_owned();
        let remove = |txn: &mut Transaction<'_>| retry_and_disable::remove(txn, &id);
        self.update_webhook(&account_name, remove).await
    }

    /// Handles `POST webhooks/{webhook}/replay`: enables the webhook and redelivers the changes
    /// after a sequence number.
    pub(crate) async fn replay_webhook(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let id = ctx.path_param("webhook").unwrap_or_default().to_owned();
        let ReplayRequest { after } = ctx.json("Send {\"after\": 0}.").await?;
        self.update_webhook(&account_name, |txn| retry_and_disable::replay(txn, &id, after)).await
    }

    async fn update_webhook(
        &self,
        account_name: &str,
        update: impl FnMut(&mut Transaction<'_>) -> Result<bool, TxnError>,
    ) -> Result<HttpResponse, Problem> {
        match self.cluster.transact(&account_entity(account_name), update).await? {
            true => Ok(json_response(StatusCode::OK, &json!({ "success": true }))),
            false => Err(codes::NOT_FOUND.into()),
        }
    }
}
