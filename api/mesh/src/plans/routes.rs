//! HTTP handlers for plans, subscriptions and allowlists, and for operators' grants and refunds.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Plan, grants,
    quota::{self, MAX_GRANT_MONTHS, PlanGrant},
};
use crate::{
    accounts::routes::invalid_field,
    codes,
    model::account::{AccountRow, account_entity},
    nodes::parse_node_id,
    state::MeshState,
    webhooks,
};

#[derive(Deserialize)]
struct GrantRequest {
    account: String,
    plan: String,
    #[serde(default = "default_months")]
    months: u32,
}

#[derive(Deserialize)]
struct RefundRequest {
    account: String,
    messages: u32,
}

fn default_months() -> u32 {
    1
}

#[derive(Deserialize)]
pub(crate) struct NodeIdRequest {
    pub(crate) node_id: String,
}

impl MeshState {
    /// Handles `GET plans`: lists the available plans.
    pub(crate) async fn list_plans(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let plans: Vec<_> = self.plans.0.iter().map(plan_json).collect();
        Ok(json_response(
            StatusCode::OK,
            &json!({ "plans": plans, "currency": self.btcpay.as_ref().map(|btcpay| btcpay.currency()) }),
        ))
    }

    /// Handles `GET billing/subscription`: returns the account's plan and remaining quota.
    pub(crate) async fn get_subscription(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| {
            Ok::<_, TxnError>((
                txn.get::<AccountRow>("")?.unwrap_or_default(),
                quota::ALLOWED_NODES.list(txn)?,
                webhooks::rules::count_disabled(txn)?,
                txn.now()?,
            ))
        };
        let read =
            self.entities.read(&account_entity(&account_name), self.deadline(), read).await?;
        let (account, nodes, disabled_webhooks, now_ms) = read;
        let usage = quota::current_usage(&account, now_ms);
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
            // Reverse the stack, so that the plan that resumes next is listed first.
            "resting": account.suspended_grants.iter().rev().map(suspended_grant_json).collect::<Vec<_>>(),
            "webhooks_off": disabled_webhooks,
            "nodes": nodes.into_iter().map(NodeNum).collect::<Vec<_>>(),
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `POST account/nodes`: adds a radio to the account's allowlist.
    pub(crate) async fn add_allowed_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let NodeIdRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let node = parse_node_id("node_id", &node_id)?;
        let add = |txn: &mut Transaction<'_>| quota::allow_node(txn, &self.plans, node);
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        match self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, add)
            .await?
        {
            true => Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) }))),
            false => Err(codes::NODES_MAX.into()),
        }
    }

    /// Handles `DELETE account/nodes/{node}`: removes a radio from the account's allowlist.
    pub(crate) async fn remove_allowed_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            quota::ALLOWED_NODES.remove(txn, node);
            Ok(())
        };
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        self.entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, remove)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) })))
    }

    /// Handles the admin route `POST grants`: grants a plan to an account.
    pub(crate) async fn grant_plan(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let hint = "Send {\"account\": \"…\", \"plan\": \"…\", \"months\": 1}.";
        let GrantRequest { account: account_name, plan, months } = ctx.json(hint).await?;
        let account_name = self.resolve_account_or_subject(&account_name).await?;
        if self.plans.by_name(&plan).is_none() {
            let names: Vec<_> = self.plans.0.iter().map(|plan| plan.name.as_str()).collect();
            let detail = match names.as_slice() {
                [] => "no plans are configured; add them to `mesh.plans`".to_owned(),
                names => format!("must be one of {}", names.join(", ")),
            };
            return Err(invalid_field("plan", "unknown_value", detail));
        }
        if !(1..=MAX_GRANT_MONTHS).contains(&months) {
            return Err(invalid_field(
                "months",
                "out_of_range",
                format!("must be 1 to {MAX_GRANT_MONTHS}"),
            ));
        }
        let apply = |txn: &mut Transaction<'_>| grants::grant_plan(txn, &plan, months);
        // The idempotency key prevents a repeated request from granting the plan twice.
        let (idempotency_key, deadline) =
            (ctx.idempotency_key("operator", &self.entities)?, self.deadline());
        let PlanGrant { plan, period_ms } = self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, apply)
            .await?;
        tracing::info!(months, "plan granted by operator");
        let body = json!({ "plan": plan, "until": period_ms.1 / 1000 });
        Ok(json_response(StatusCode::OK, &body))
    }
}

impl MeshState {
    /// Handles the admin route `POST refunds`: refunds messages to an account's current period.
    pub(crate) async fn refund_messages(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let RefundRequest { account: account_name, messages } =
            ctx.json("Send {\"account\": \"…\", \"messages\": 1}.").await?;
        let account_name = self.resolve_account_or_subject(&account_name).await?;
        let apply = |txn: &mut Transaction<'_>| quota::refund_messages(txn, messages);
        let (idempotency_key, deadline) =
            (ctx.idempotency_key("operator", &self.entities)?, self.deadline());
        self.entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, apply)
            .await?;
        tracing::info!(messages, "messages refunded by operator");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}

fn suspended_grant_json(suspended: &grants::SuspendedGrant) -> Value {
    json!({ "plan": suspended.grant.plan, "seconds": suspended.remaining_ms() / 1000 })
}

fn plan_json(plan: &Plan) -> Value {
    json!({
        "name": plan.name,
        "messages": plan.messages,
        "answers": plan.answers,
        "nodes": plan.nodes,
        "members": plan.members,
        "api": plan.api,
        "price": plan.price().map(|price| price.to_string()),
    })
}
