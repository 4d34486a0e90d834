//! HTTP handlers for plans, allowlists and members, and for operators' grants and refunds.

use std::sync::Arc;

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    catalog::{Plan, PlanCatalog},
    grants, members,
    quota::{self, MAX_GRANT_MONTHS},
};
use crate::{
    auth::{AccountResolver, TokenAuthenticator},
    cluster::ClusterClient,
    codes,
    model::{account::account_entity, grant::PlanGrant},
    request::{NodeIdRequest, invalid_field, parse_node_id},
};

#[derive(Deserialize)]
struct AddMemberRequest {
    account: String,
}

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

/// Lists plans and manages an account's plan, allowlist and members.
pub(crate) struct PlanService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) accounts: Arc<AccountResolver>,
    pub(crate) plans: Arc<PlanCatalog>,
    /// Currency of the plan prices, or `None` if billing is not configured.
    pub(crate) currency: Option<String>,
}

impl PlanService {
    /// Handles `GET plans`: lists the available plans.
    pub(crate) async fn list_plans(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let plans: Vec<_> = self.plans.0.iter().map(plan_json).collect();
        Ok(json_response(StatusCode::OK, &json!({ "plans": plans, "currency": self.currency })))
    }

    /// Handles `POST account/nodes`: adds a radio to the account's allowlist.
    pub(crate) async fn add_allowed_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let NodeIdRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let node = parse_node_id("node_id", &node_id)?;
        let add = |txn: &mut Transaction<'_>| quota::allow_node(txn, &self.plans, node);
        match self.cluster.transact(&account_entity(&account_name), add).await? {
            true => Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) }))),
            false => Err(codes::TOO_MANY_NODES.into()),
        }
    }

    /// Handles `DELETE account/nodes/{node}`: removes a radio from the account's allowlist.
    pub(crate) async fn remove_allowed_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            quota::ALLOWED_NODES.remove(txn, node);
            Ok(())
        };
        self.cluster.transact(&account_entity(&account_name), remove).await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) })))
    }

    /// Handles `GET members`: lists the accounts that share this account's plan.
    pub(crate) async fn list_members(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let members = self.cluster.read(&account_entity(&account_name), members::list).await?;
        let members: Vec<_> = members.into_iter().map(|(_, label)| label).collect();
        Ok(json_response(StatusCode::OK, &json!({ "members": members })))
    }

    /// Handles `POST members`: shares the account's plan with another account.
    pub(crate) async fn add_member(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let AddMemberRequest { account: label } = ctx.json("Send {\"account\": \"…\"}.").await?;
        let member = self.accounts.resolve_account(&label).await?;
        let add = |txn: &mut Transaction<'_>| members::add(txn, &self.plans, (&member, &label));
        match self.cluster.transact(&account_entity(&account_name), add).await? {
            // Respond with the text that the caller sent, not the resolved account name. Otherwise
            // the response would reveal which account owns a node id.
            true => Ok(json_response(StatusCode::OK, &json!({ "account": label }))),
            false => Err(codes::TOO_MANY_MEMBERS.into()),
        }
    }

    /// Handles `DELETE members/{account}`: stops sharing the plan with an account.
    pub(crate) async fn remove_member(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let label = ctx.path_param("account").unwrap_or_default().to_owned();
        let member = self.accounts.resolve_account(&label).await?;
        let remove = |txn: &mut Transaction<'_>| members::remove(txn, &member);
        self.cluster.transact(&account_entity(&account_name), remove).await?;
        Ok(json_response(StatusCode::OK, &json!({ "account": label })))
    }

    /// Handles the admin route `POST grants`: grants a plan to an account.
    pub(crate) async fn grant_plan(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let hint = "Send {\"account\": \"…\", \"plan\": \"…\", \"months\": 1}.";
        let GrantRequest { account: account_name, plan, months } = ctx.json(hint).await?;
        let account_name = self.accounts.resolve_account_or_subject(&account_name).await?;
        if self.plans.by_name(&plan).is_none() {
            let names: Vec<_> = self.plans.0.iter().map(|plan| plan.name.as_str()).collect();
            let detail = match names.as_slice() {
                [] => "no plans are configured; add them to `mesh.plans`".to_owned(),
                names => format!("must be one of the configured plans: {}", names.join(", ")),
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
        // Use the request's idempotency key, so that a retry of the request does not grant the plan
        // twice.
        let (idempotency_key, deadline) =
            (ctx.idempotency_key("operator", &self.cluster.entities)?, self.cluster.deadline());
        let PlanGrant { plan, period_ms } = self
            .cluster
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, apply)
            .await?;
        tracing::info!(months, "plan granted by operator");
        let body = json!({ "plan": plan, "until": period_ms.1 / 1000 });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles the admin route `POST refunds`: refunds messages to an account's current period.
    pub(crate) async fn refund_messages(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let RefundRequest { account: account_name, messages } = ctx
            .json(
                "Send {\"account\": \"…\", \"messages\": 1}, where `messages` is the number of \
                 messages to refund.",
            )
            .await?;
        let account_name = self.accounts.resolve_account_or_subject(&account_name).await?;
        let apply = |txn: &mut Transaction<'_>| quota::refund_messages(txn, messages);
        let (idempotency_key, deadline) =
            (ctx.idempotency_key("operator", &self.cluster.entities)?, self.cluster.deadline());
        self.cluster
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, apply)
            .await?;
        tracing::info!(messages, "messages refunded by operator");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}

/// Returns a plan as JSON.
pub(crate) fn plan_json(plan: &Plan) -> Value {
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
