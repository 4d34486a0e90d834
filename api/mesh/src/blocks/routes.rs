//! HTTP handlers for a web user's blocklist.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;

use super::{BLOCKED_NODES, MAX_BLOCKED_NODES};
use crate::{
    codes, model::account::account_entity, nodes::parse_node_id, plans::routes::NodeIdRequest,
    state::MeshState,
};

impl MeshState {
    /// Handles `GET blocks`: lists the radios that the account has blocked.
    pub(crate) async fn list_blocks(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| BLOCKED_NODES.list(txn);
        let blocked =
            self.entities.read(&account_entity(&account_name), self.deadline(), read).await?;
        let nodes: Vec<_> = blocked.into_iter().map(NodeNum).collect();
        Ok(json_response(StatusCode::OK, &json!({ "nodes": nodes })))
    }

    /// Handles `POST blocks`: blocks messages to and from a radio.
    pub(crate) async fn block_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let NodeIdRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let node = parse_node_id("node_id", &node_id)?;
        let add = |txn: &mut Transaction<'_>| BLOCKED_NODES.insert(txn, node, MAX_BLOCKED_NODES);
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        match self
            .entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, add)
            .await?
        {
            true => Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) }))),
            false => Err(codes::BLOCKS_MAX.into()),
        }
    }

    /// Handles `DELETE blocks/{node}`: unblocks a radio.
    pub(crate) async fn unblock_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            BLOCKED_NODES.remove(txn, node);
            Ok(())
        };
        let (idempotency_key, deadline) = (self.entities.new_idempotency_key(), self.deadline());
        self.entities
            .transact(&account_entity(&account_name), idempotency_key, deadline, remove)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) })))
    }
}
