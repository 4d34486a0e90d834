//! HTTP handlers for the members of an organization's plan.

use heliograph_cluster_api::entities::Transaction;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::members;
use crate::{codes, model::account::account_entity, state::MeshState};

#[derive(Deserialize)]
struct AddMemberRequest {
    account: String,
}

impl MeshState {
    /// Handles `GET members`: lists the accounts that share this account's plan.
    pub(crate) async fn list_members(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let members = self
            .entities
            .read(&account_entity(&account_name), self.deadline(), members::list)
            .await?;
        let members: Vec<_> = members.into_iter().map(|(_, label)| label).collect();
        Ok(json_response(StatusCode::OK, &json!({ "members": members })))
    }

    /// Handles `POST members`: shares the account's plan with another account.
    pub(crate) async fn add_member(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let AddMemberRequest { account: label } = ctx.json("Send {\"account\": \"…\"}.").await?;
        let member = self.resolve_account(&label).await?;
        let add = |txn: &mut Transaction<'_>| members::add(txn, &self.plans, (&member, &label));
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        match self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, add)
            .await?
        {
            // Return the caller's label, so that the response does not reveal which account owns a
            // node.
            true => Ok(json_response(StatusCode::OK, &json!({ "account": label }))),
            false => Err(codes::MEMBERS_MAX.into()),
        }
    }

    /// Handles `DELETE members/{account}`: stops sharing the plan with an account.
    pub(crate) async fn remove_member(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let label = ctx.path_param("account").unwrap_or_default().to_owned();
        let member = self.resolve_account(&label).await?;
        let remove = |txn: &mut Transaction<'_>| members::remove(txn, &member);
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        self.entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, remove)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "account": label })))
    }
}
