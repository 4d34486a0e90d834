//! HTTP handlers for accounts and their virtual nodes.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use super::lifecycle;
use crate::{
    auth::{TokenAuthenticator, revocation},
    cluster::ClusterClient,
    codes,
    model::{
        account::{AccountRow, VirtualNode, account_entity},
        node::node_entity,
    },
    nodes::{self, radio_delivery::ClaimError},
    request::{invalid_field, parse_key},
    word_filter::WordFilter,
};

/// Maximum length of a web user's display name, in bytes. For radios, the name is shortened so that
/// the name and the suffix `[web]` fit in 24 bytes.
const MAX_NAME_BYTES: usize = 32;
/// Maximum number of packet ids allocated per request.
const MAX_PACKET_IDS: u32 = 100;

#[derive(Deserialize)]
struct PacketIdsRequest {
    count: u32,
}

#[derive(Deserialize)]
struct SetNodeRequest {
    public_key: String,
    name: String,
}

/// Reads, changes and deletes accounts.
pub(crate) struct AccountService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
    pub(crate) word_filter: WordFilter,
}

impl AccountService {
    /// Handles `GET account`: returns the account and its virtual node.
    pub(crate) async fn get_account(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| txn.get::<AccountRow>("");
        let existing = self.cluster.read(&account_entity(&account_name), read).await?;
        let node = existing.and_then(|account| account.node);
        let body = json!({
            "account": account_name,
            "node_id": node.as_ref().map(|node| NodeNum(node.number)),
            "name": node.as_ref().map(|node| &node.name),
            "public_key": node.as_ref().map(|node| STANDARD.encode(node.key)),
        });
        Ok(json_response(StatusCode::OK, &body))
    }

    /// Handles `DELETE account`: deletes all of the account's data, including its plan, and revokes
    /// its tokens.
    pub(crate) async fn delete_account(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let (token, now) = (self.auth.authenticate(ctx).await?, self.cluster.now_ms() / 1000);
        let delete = |txn: &mut Transaction<'_>| {
            revocation::revoke_all(txn, &token, now)?;
            lifecycle::delete_account(txn)
        };
        self.cluster.transact(&account_entity(&token.account), delete).await?;
        Ok(json_response(StatusCode::OK, &json!({ "success": true })))
    }

    /// Handles `PUT account/node`: sets the key and name of the account's virtual node.
    pub(crate) async fn set_account_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let request: SetNodeRequest =
            ctx.json("Send {\"public_key\": …, \"name\": \"…\"}.").await?;
        let key = parse_key("public_key", &request.public_key)?;
        let display_name = request.name.trim();
        if display_name.is_empty()
            || display_name.len() > MAX_NAME_BYTES
            || display_name.chars().any(char::is_control)
        {
            let detail = format!("must be a single line of 1 to {MAX_NAME_BYTES} bytes");
            return Err(invalid_field("name", "invalid", detail));
        }
        // The name is not end-to-end encrypted, so the word filter applies.
        if self.word_filter.contains_blocked_word(display_name) {
            return Err(invalid_field("name", "refused_word", "contains a blocked word"));
        }
        let number = NodeNum::from_public_key(&key);
        if !number.is_unicast() {
            return Err(codes::NODE_ID_TAKEN.into());
        }
        let count_attempt =
            |txn: &mut Transaction<'_>| lifecycle::record_node_attempt(txn, number.0);
        let (idempotency_key, deadline) =
            (self.cluster.entities.new_idempotency_key(), self.cluster.deadline());
        if !self
            .cluster
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, count_attempt)
            .await?
        {
            return Err(codes::TOO_MANY_KEY_CHANGES.into());
        }
        let claim =
            |txn: &mut Transaction<'_>| nodes::radio_delivery::claim_number(txn, &account_name);
        let entity = node_entity(number.0);
        self.cluster
            .entities
            .transact(&entity, self.cluster.entities.new_idempotency_key(), deadline, claim)
            .await?;
        let node = VirtualNode { number: number.0, key, name: display_name.to_owned() };
        let set = |txn: &mut Transaction<'_>| lifecycle::set_node(txn, &node);
        self.cluster
            .entities
            .transact(
                &account_entity(&account_name),
                self.cluster.entities.new_idempotency_key(),
                deadline,
                set,
            )
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": number })))
    }

    /// Handles `POST packet-ids`: allocates unique packet ids. The client needs these ids to
    /// encrypt messages.
    pub(crate) async fn allocate_packet_ids(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let PacketIdsRequest { count } = ctx.json("Send {\"count\": 1}.").await?;
        if !(1..=MAX_PACKET_IDS).contains(&count) {
            let detail = format!("must be 1 to {MAX_PACKET_IDS}");
            return Err(invalid_field("count", "out_of_range", detail));
        }
        let allocate = |txn: &mut Transaction<'_>| lifecycle::allocate_packet_ids(txn, count);
        let (idempotency_key, deadline) =
            (ctx.idempotency_key(&account_name, &self.cluster.entities)?, self.cluster.deadline());
        let ids = self
            .cluster
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, allocate)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "packet_ids": ids })))
    }
}

impl From<ClaimError> for Problem {
    fn from(error: ClaimError) -> Self {
        match error {
            ClaimError::Taken => codes::NODE_ID_TAKEN.into(),
            ClaimError::Txn(error) => error.into(),
        }
    }
}
