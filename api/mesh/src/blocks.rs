//! HTTP handlers for a web user's blocklist.

use std::sync::Arc;

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::NodeNum;
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde_json::json;

use crate::{
    auth::TokenAuthenticator,
    cluster::ClusterClient,
    codes,
    model::{
        account::account_entity,
        blocklist::{BLOCKED_NODES, MAX_BLOCKED_NODES},
    },
    request::{NodeIdRequest, parse_node_id},
};

/// Manages the radios that an account has blocked.
pub(crate) struct BlocklistService {
    pub(crate) cluster: Arc<ClusterClient>,
    pub(crate) auth: Arc<TokenAuthenticator>,
}

impl BlocklistService {
    /// Handles `GET blocks`: lists the radios that the account has blocked.
    pub(crate) async fn list_blocks(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let read = |txn: &mut Transaction<'_>| BLOCKED_NODES.list(txn);
        let blocked = self.cluster.read(&account_entity(&account_name), read).await?;
        let nodes: Vec<_> = blocked.into_iter().map(NodeNum).collect();
        Ok(json_response(StatusCode::OK, &json!({ "nodes": nodes })))
    }

    /// Handles `POST blocks`: blocks messages to and from a radio.
    pub(crate) async fn block_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let NodeIdRequest { node_id } = ctx.json("Send {\"node_id\": \"!a1b2c3d4\"}.").await?;
        let node = parse_node_id("node_id", &node_id)?;
        let add = |txn: &mut Transaction<'_>| BLOCKED_NODES.insert(txn, node, MAX_BLOCKED_NODES);
        match self.cluster.transact(&account_entity(&account_name), add).await? {
            true => Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) }))),
            false => Err(codes::TOO_MANY_BLOCKS.into()),
        }
    }

    /// Handles `DELETE blocks/{node}`: unblocks a radio.
    pub(crate) async fn unblock_node(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let account_name = self.auth.authorize(ctx).await?;
        let node = parse_node_id("node_id", ctx.path_param("node").unwrap_or_default())?;
        let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            BLOCKED_NODES.remove(txn, node);
            Ok(())
        };
        self.cluster.transact(&account_entity(&account_name), remove).await?;
        Ok(json_response(StatusCode::OK, &json!({ "node_id": NodeNum(node) })))
    }
}
