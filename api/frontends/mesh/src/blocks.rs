//! HTTP handlers for a web user's blocklist.

use std::sync::Arc;

use axum::{Extension, extract::State};
use heliograph_cluster_api::entities::Transaction;
use heliograph_mesh_wire::{
    NodeNum,
    api::{BlockedRadios, NodeIdRequest, NodeIdResponse},
};
use heliograph_server::{Json, Problem};

use crate::{
    auth::VerifiedToken,
    cluster::ClusterClient,
    codes,
    model::{
        account::account_entity,
        blocklist::{BLOCKED_NODES, MAX_BLOCKED_NODES},
    },
    radio_numbers::{self, RadioNumbers},
    request::{BodyProblems, NodePath, parse_node_id},
};

/// Lists the radios that the account has blocked.
#[utoipa::path(
    get, path = "/api/v1/mesh/blocks", tag = "Mesh", operation_id = "list_blocks",
    responses((status = 200, description = "The blocked radios", body = BlockedRadios)),
)]
pub(crate) async fn list_blocks(
    State(cluster): State<Arc<ClusterClient>>,
    Extension(token): Extension<VerifiedToken>,
) -> Result<Json<BlockedRadios>, Problem> {
    let read = |txn: &mut Transaction<'_>| BLOCKED_NODES.list(txn);
    let blocked = cluster.read(&account_entity(&token.account), read).await?;
    let radios = RadioNumbers::find_all(&cluster, &token.account, &blocked).await?;
    let nodes = radio_numbers::shown_ids(&radios);
    Ok(Json(BlockedRadios { nodes }))
}

/// Blocks messages to and from a radio.
#[utoipa::path(
    post, path = "/api/v1/mesh/blocks", tag = "Mesh", operation_id = "block_radio",
    request_body = NodeIdRequest,
    responses(
        (status = 200, description = "The radio is blocked", body = NodeIdResponse),
        BodyProblems, codes::TOO_MANY_BLOCKS,
    ),
)]
pub(crate) async fn block_node(
    State(cluster): State<Arc<ClusterClient>>,
    Extension(token): Extension<VerifiedToken>,
    Json(NodeIdRequest { node_id }): Json<NodeIdRequest>,
) -> Result<Json<NodeIdResponse>, Problem> {
    let node = parse_node_id("node_id", &node_id)?;
    let add = |txn: &mut Transaction<'_>| BLOCKED_NODES.insert(txn, node, MAX_BLOCKED_NODES);
    match cluster.transact(&account_entity(&token.account), add).await? {
        true => Ok(Json(NodeIdResponse { node_id: NodeNum(node) })),
        false => Err(codes::TOO_MANY_BLOCKS.into()),
    }
}

/// Unblocks a radio.
#[utoipa::path(
    delete, path = "/api/v1/mesh/blocks/{node_id}", tag = "Mesh", operation_id = "unblock_radio",
    params(NodePath),
    responses(
        (status = 200, description = "The radio is no longer blocked", body = NodeIdResponse),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn unblock_node(
    State(cluster): State<Arc<ClusterClient>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(node): NodePath,
) -> Result<Json<NodeIdResponse>, Problem> {
    let radio = RadioNumbers::find(&cluster, &token.account, node).await?;
    let remove =
        |txn: &mut Transaction<'_>| radio.all().for_each(|it| BLOCKED_NODES.remove(txn, it));
    cluster.write(&account_entity(&token.account), remove).await?;
    Ok(Json(NodeIdResponse { node_id: NodeNum(node) }))
}
