//! HTTP handlers for an account's allowlist of radios.

use std::sync::Arc;

use axum::{Extension, extract::State};
use heliograph_cluster_api::{
    Feature,
    entities::{Transaction, TxnError},
};
use heliograph_mesh_wire::{
    NodeNum,
    api::{LinkedRadio, NodeIdRequest, NodeIdResponse},
};
use heliograph_server::{Json, Problem};

use crate::{
    auth::VerifiedToken,
    codes,
    model::{account::account_entity, node_set::ALLOWED_NODES},
    nodes::confirmed_links,
    plans::quota,
    radio_numbers::RadioNumbers,
    request::{BodyProblems, NodePath, parse_node_id},
    services::Services,
};

/// Adds a radio to the account's allowlist of radios that it may send to.
///
/// The members of the account's plan may send to the radio too. The request also links the radio,
/// so that the account can receive the unencrypted texts with which the radio writes first. That is
/// certain only after the radio has confirmed the link, which `is_confirmed` shows.
#[utoipa::path(
    post, path = "/api/v1/mesh/account/nodes", tag = "Mesh", operation_id = "name_radio",
    request_body = NodeIdRequest,
    responses(
        (status = 200, description = "The radio was added", body = LinkedRadio),
        BodyProblems, codes::TOO_MANY_NODES,
    ),
)]
pub(crate) async fn add_allowed_node(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    Json(NodeIdRequest { node_id }): Json<NodeIdRequest>,
) -> Result<Json<LinkedRadio>, Problem> {
    let node = parse_node_id("node_id", &node_id)?;
    let radio = RadioNumbers::find(&services.cluster, &token.account, node).await?;
    let add = |txn: &mut Transaction<'_>| {
        // A radio that is or was listed under its other number takes no second place in the plan.
        let known = [ALLOWED_NODES.list(txn)?, quota::removed_nodes(txn)?].concat();
        let number = known.into_iter().find(|known| radio.all().any(|number| number == *known));
        quota::allow_node(txn, &services.plans, number.unwrap_or(node))
    };
    let confirmed = confirmed_links::filter(&services.cluster, &token.account, &[radio]).await?;
    match services.cluster.transact(&account_entity(&token.account), add).await? {
        true => {
            Ok(Json(LinkedRadio { node_id: NodeNum(node), is_confirmed: !confirmed.is_empty() }))
        }
        false => Err(codes::TOO_MANY_NODES.into()),
    }
}

/// Removes a radio from the account's allowlist.
///
/// The account can add the same radio again, even after it has reached its limit of new radios.
#[utoipa::path(
    delete, path = "/api/v1/mesh/account/nodes/{node_id}", tag = "Mesh",
    operation_id = "forget_radio",
    params(NodePath),
    responses(
        (status = 200, description = "The radio was removed", body = NodeIdResponse),
        codes::VALIDATION_FAILED,
    ),
)]
pub(crate) async fn remove_allowed_node(
    State(services): State<Arc<Services>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(node): NodePath,
) -> Result<Json<NodeIdResponse>, Problem> {
    let radio = RadioNumbers::find(&services.cluster, &token.account, node).await?;
    let has_format_3 = services.cluster.has_feature(Feature::Format3);
    let remove = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
        if radio.is_in(txn, &ALLOWED_NODES)? {
            radio.all().for_each(|it| quota::disallow_node(txn, it));
            if has_format_3 {
                // The record replaces the entry in the allowlist, which the quota has admitted.
                txn.ignore_quota();
                quota::record_removal(txn, node)?;
            }
        }
        Ok(())
    };
    services.cluster.transact(&account_entity(&token.account), remove).await?;
    Ok(Json(NodeIdResponse { node_id: NodeNum(node) }))
}
