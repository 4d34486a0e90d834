//! HTTP handlers for subscriptions and orders, and for the billing server's webhook.

use std::sync::Arc;

use heliograph_cluster_api::entities::{EntityId, Transaction, TxnError};
use heliograph_mesh_wire::{NodeNum, api::OrderStatus};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    btcpay::{BtcPayClient, Invoice},
    order_status,
    rows::{OrderRow, open_orders_entity, order_entity},
};
use crate::{
    auth::TokenAuthenticator,
    cluster::ClusterClient,
    codes,
    model::{
        account::{AccountRow, account_entity},
        grant::SuspendedGrant,
    },
    plans::{self, PlanCatalog, plan_json, quota::MAX_GRANT_MONTHS},
    request::invalid_field,
    webhooks,
};

/// Maximum size of a BTCPay webhook body.
const MAX_WEBHOOK_BYTES: usize = 64 * 1024;

#[derive(Deserialize)]
struct CreateOrderRequest {
    plan: String,
    #[serde(default = "default_months")]
    months: u32,
}

fn default_months() -> u32 {
    1
}

/// The body of a webhook request from BTCPay. Only the field that identifies the order is read,
/// because the other fields are not trusted.
#[derive(Deserialize)]
struct WebhookEvent {
    #[serde(default)]
    metadata: Value,
}

/// Sells plans and reports each account's subscription.
pub(crate) struct BillingService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) plans: Arc<PlanCatalog>,
    /// Client for the billing server, or `None` if billing is not configured.
    pub(crate) btcpay: Option<BtcPayClient>,
    /// Public URL of the cluster, to which customers return after paying.
    pub(crate) public_url: Option<String>,
}

impl BillingService {
    fn btcpay(&self) -> Result<&BtcPayClient, Problem> {
        self.btcpay.as_ref().ok_or_else(|| {
            Problem::from(codes::NOT_FOUND)
                .detail("Billing is not enabled on this server. Ask the operator for a plan.")
        })
    }

    /// Handles `GET billing/subscription`: returns the account's plan and remaining quota.
    pub(crate) async fn get_subscription(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((
                txn.get::<AccountRow>("")?.unwrap_or_default(),
                plans::quota::ALLOWED_NODES.list(txn)?,
                webhooks::retry_and_disable::count_disabled(txn)?,
                txn.now()?,
            ))
        };
        let read = self.cluster.read(&account_entity(&account_name), read).await?;
        let (account, nodes, disabled_webhooks, now_ms) = read;
        let usage = plans::quota::current_usage(&account, now_ms);
        let (grant, plan) =
            (account.active_grant(now_ms), self.plans.for_account(&account, now_ms));
        let remaining = |monthly_limit: Option<u32>, used: u32| {
            monthly_limit
                .map(|monthly_limit| usage.scaled_limit(monthly_limit).saturating_sub(used))
        };
        let body = json!({
            "plan": plan.map(plan_json),
            "until": grant.map(|grant| grant.period_ms.1 / 1000),
            "messages_left": plan.and_then(|plan| remaining(plan.messages, usage.sent)),
            "answers_left": plan.and_then(|plan| remaining(plan.answers, usage.received)),
            "month_ends": usage.period_end_ms() / 1000,
            // The last plan in the stored list of suspended plans resumes first. Reverse the list,
            // so that the response starts with the plan that resumes next.
            "resting": account.suspended_grants.iter().rev().map(suspended_grant_json).collect::<Vec<_>>(),
            "webhooks_off": disabled_webhooks,
            "nodes": nodes.into_iter().map(NodeNum).collect::<Vec<_>>(),
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `POST billing/invoices`: orders a plan. Retries with the same `Idempotency-Key`
    /// return the same order.
    pub(crate) async fn create_order(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let btcpay = self.btcpay()?;
        let CreateOrderRequest { plan, months } =
            ctx.json("Send {\"plan\": \"…\", \"months\": 1}.").await?;
        let price = self.plans.by_name(&plan).and_then(|plan| plan.price());
        let Some(price) = price else {
            return Err(invalid_field(
                "plan",
                "unknown_value",
                "must be the name of a plan that has a price",
            ));
        };
        let amount = price.checked_mul(months).filter(|_| (1..=MAX_GRANT_MONTHS).contains(&months));
        let Some(amount) = amount else {
            return Err(invalid_field(
                "months",
                "out_of_range",
                format!("must be 1 to {MAX_GRANT_MONTHS}"),
            ));
        };
        let idempotency_key = ctx.idempotency_key(&account_name, &self.cluster.entities)?;
        // The order id must be impossible to guess, because it gives access to the order's checkout
        // URL.
        let id = hex::encode(
            self.cluster
                .entities
                .derive_idempotency_key(
                    &account_name,
                    &format!("order {}", hex::encode(idempotency_key.0)),
                )?
                .0,
        );
        let entity = order_entity(&id).expect("the generated order id has 32 hex digits");
        let new_order = OrderRow {
            account: account_name,
            plan,
            months,
            amount,
            currency: btcpay.config.currency.clone(),
            invoice: None,
            status: OrderStatus::Open,
            is_overpaid: false,
            is_listed: true,
            created_at_ms: 0,
        };
        let create = |txn: &mut Transaction<'_>| order_status::create_order(txn, &new_order);
        let order = self
            .cluster
            .entities
            .transact(&entity, idempotency_key, self.cluster.deadline(), create)
            .await?;
        let invoice = match order.invoice {
            Some(invoice) => invoice,
            None => self.ensure_invoice(btcpay, (&id, &entity), &order).await?,
        };
        let body = json!({
            "order_id": id,
            "checkout": invoice.1,
            "amount": order.amount.to_string(),
            "currency": order.currency,
        });
        Ok(json_response(StatusCode::CREATED, &body))
    }

    /// Returns the order's BTCPay invoice, and creates the invoice if none exists. Looks for an
    /// existing invoice first, because an earlier request may have created one even though its
    /// response was lost.
    async fn ensure_invoice(
        &self,
        btcpay: &BtcPayClient,
        (id, entity): (&str, &EntityId),
        order: &OrderRow,
    ) -> Result<(String, String), Problem> {
        let invoice = match btcpay.list_invoices(id).await?.into_iter().next() {
            Some(invoice) => invoice,
            None => {
                let redirect_url = self.public_url.as_ref();
                let redirect_url =
                    redirect_url.map(|url| format!("{}/messages", url.trim_end_matches('/')));
                btcpay.create_invoice(id, order, redirect_url.as_deref()).await?
            }
        };
        let invoice = invoice.into_id_and_checkout_link();
        let store = |txn: &mut Transaction<'_>| order_status::attach_invoice(txn, &invoice);
        let stored = self.cluster.transact(entity, store);
        stored.await?.ok_or_else(|| codes::NOT_FOUND.into())
    }

    /// Handles `GET billing/invoices/{order}`: returns the order, refreshing an open one from the
    /// billing server.
    pub(crate) async fn get_order(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let id = ctx.path_param("order").unwrap_or_default().to_owned();
        let entity = order_entity(&id).ok_or(codes::NOT_FOUND)?;
        let read = |txn: &mut Transaction<'_>| txn.get::<OrderRow>("");
        let stored = self.cluster.read(&entity, read).await?;
        let stored =
            stored.filter(|order| order.account == account_name).ok_or(codes::NOT_FOUND)?;
        let status = match stored.status {
            OrderStatus::Open => self.sync_order(&id, &entity).await.unwrap_or(OrderStatus::Open),
            status => status,
        };
        let body = json!({
            "order_id": id,
            "plan": stored.plan,
            "months": stored.months,
            "amount": stored.amount.to_string(),
            "currency": stored.currency,
            "checkout": stored.invoice.map(|(_, checkout_url)| checkout_url),
            "state": status,
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `POST billing/webhook/btcpay`. Returns 200 only after the order update is committed.
    /// BTCPay retries after any other response.
    pub(crate) async fn on_btcpay_webhook(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let btcpay = self.btcpay()?;
        let signature = ctx.parts.headers.get("btcpay-sig").and_then(|value| value.to_str().ok());
        let signature = signature.unwrap_or_default().to_owned();
        let body = ctx.body(MAX_WEBHOOK_BYTES).await?;
        if !btcpay.verify_webhook_signature(&body, &signature) {
            return Err(codes::WEBHOOK_SIGNATURE_INVALID.into());
        }
        let event: Option<WebhookEvent> = serde_json::from_slice(&body).ok();
        let id = event.as_ref().and_then(|event| event.metadata["orderId"].as_str());
        // Respond with success even if the invoice does not belong to one of our orders. After an
        // error response, BTCPay would delay its next webhook by an hour.
        if let Some((id, entity)) = id.and_then(|id| Some((id, order_entity(id)?))) {
            self.sync_order(id, &entity).await?;
        }
        Ok(json_response(StatusCode::OK, &json!({ "success": true })))
    }

    /// Fetches an order's invoices, updates the order and returns its status.
    pub(super) async fn sync_order(
        &self,
        id: &str,
        entity: &EntityId,
    ) -> Result<OrderStatus, Problem> {
        let btcpay = self.btcpay()?;
        let read = |txn: &mut Transaction<'_>| txn.get::<OrderRow>("");
        let stored = self.cluster.read(entity, read).await?;
        let Some(order) = stored else { return Ok(OrderStatus::Closed) };
        let invoices = btcpay.list_invoices(id).await?;
        let statuses =
            invoices.iter().map(|invoice| order_status::classify_invoice(&order, id, invoice));
        let observed =
            (order_status::combine_statuses(statuses), invoices.iter().any(Invoice::is_overpaid));
        let update = |txn: &mut Transaction<'_>| order_status::update_status(txn, observed);
        Ok(self.cluster.transact(entity, update).await?)
    }

    /// Returns the ids of the open orders. See [`order_status::list_open_orders`] for `cursor`.
    pub(super) async fn open_order_ids(&self, cursor: &str) -> Result<Vec<String>, Problem> {
        let list = |txn: &mut Transaction<'_>| order_status::list_open_orders(txn, cursor);
        let entities = self.cluster.entities.for_large_entities();
        Ok(entities.read(&open_orders_entity(), self.cluster.deadline(), list).await?)
    }

    /// Handles the admin route `GET orders`: lists unsettled and overpaid orders.
    pub(crate) async fn list_orders(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let deadline = self.cluster.deadline();
        let mut orders = Vec::new();
        for id in self.open_order_ids("").await? {
            let Some(entity) = order_entity(&id) else { continue };
            let read = |txn: &mut Transaction<'_>| txn.get::<OrderRow>("");
            let order = self.cluster.entities.read(&entity, deadline, read).await?;
            if let Some(order) = order.filter(|order| order.status != OrderStatus::Closed) {
                orders.push(json!({
                    "order_id": id,
                    "invoice_id": order.invoice.map(|(invoice_id, _)| invoice_id),
                    "plan": order.plan,
                    "months": order.months,
                    "amount": order.amount.to_string(),
                    "currency": order.currency,
                    "state": order.status,
                    "is_overpaid": order.is_overpaid,
                    "made": order.created_at_ms / 1000,
                }));
            }
        }
        Ok(json_response(StatusCode::OK, &json!({ "orders": orders })))
    }
}

fn suspended_grant_json(suspended: &SuspendedGrant) -> Value {
    json!({ "plan": suspended.grant.plan, "seconds": suspended.remaining_ms() / 1000 })
}
