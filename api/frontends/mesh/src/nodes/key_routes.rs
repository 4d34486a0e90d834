//! HTTP handlers with which users accept a radio's new key, and operators replace a pinned key.

use std::sync::Arc;

use axum::{Extension, extract::State};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mesh_wire::{
    NodeNum,
    api::{ForgottenRadioKey, PinKeyRequest, RadioDetails, RadioKeyRequest},
};
use heliograph_server::{AuditDetails, Json, Problem};

use super::{
    disclosure, key_changes,
    routes::{announced_keys, read_radio},
};
use crate::{
    auth::VerifiedToken,
    cluster::ClusterClient,
    codes,
    messages::accepted_keys,
    model::{account::account_entity, node::node_entity, radio_keys::RadioKeysRow},
    request::{BodyProblems, NodePath, parse_node_key},
};

/// Accepts a key for a radio, for this account only.
///
/// Compare the key with the radio's owner first, because announcements can be forged. The key need
/// not be in `announced_keys`. Messages that are already waiting keep their key.
///
/// For a radio that is not listed, the radio's correct key makes the account a contact.
#[utoipa::path(
    put, path = "/api/v1/mesh/nodes/{node_id}/key", tag = "Mesh", operation_id = "accept_radio_key",
    params(NodePath),
    request_body = RadioKeyRequest,
    responses(
        (status = 200, description = "The radio with the accepted key", body = RadioDetails),
        BodyProblems, codes::NODE_UNKNOWN,
    ),
)]
pub(crate) async fn accept_key(
    State(cluster): State<Arc<ClusterClient>>,
    Extension(token): Extension<VerifiedToken>,
    NodePath(number): NodePath,
    Json(request): Json<RadioKeyRequest>,
) -> Result<Json<RadioDetails>, Problem> {
    let key = parse_node_key("public_key", &request.public_key)?;
    // Accepting a key must not reveal a radio that the account may not look up.
    let is_correct = |txn: &mut Transaction<'_>| disclosure::is_correct_key(txn, key);
    if !cluster.read(&node_entity(number), is_correct).await? {
        read_radio(&cluster, &token.account, number).await?;
    }
    let accept = |txn: &mut Transaction<'_>| accepted_keys::accept_key(txn, number, key);
    cluster.transact(&account_entity(&token.account), accept).await?;
    Ok(Json(read_radio(&cluster, &token.account, number).await?))
}

/// Forgets a radio's pinned key, so that the next announced key is pinned.
///
/// Waiting messages for the forgotten key fail and are refunded. Accounts that have already used
/// the key still have to accept the new key themselves.
#[utoipa::path(
    delete, path = "/admin/v1/mesh/nodes/{node_id}/key", tag = "Mesh",
    operation_id = "mesh_forget_radio_key",
    params(NodePath),
    responses(
        (status = 200, description = "The key was forgotten", body = ForgottenRadioKey),
        codes::NOT_FOUND, codes::VALIDATION_FAILED, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn forget_key(
    State(cluster): State<Arc<ClusterClient>>,
    NodePath(number): NodePath,
) -> Result<Json<ForgottenRadioKey>, Problem> {
    Ok(Json(replace_pinned_key(&cluster, number, None).await?))
}

/// Forgets a radio's pinned key, and pins the given key instead.
#[utoipa::path(
    put, path = "/admin/v1/mesh/nodes/{node_id}/key", tag = "Mesh",
    operation_id = "mesh_replace_radio_key",
    params(NodePath),
    request_body = PinKeyRequest,
    responses(
        (status = 200, description = "The key was replaced", body = ForgottenRadioKey),
        BodyProblems, codes::NOT_FOUND, codes::UNAVAILABLE,
    ),
)]
pub(crate) async fn replace_key(
    State(cluster): State<Arc<ClusterClient>>,
    NodePath(number): NodePath,
    audit: AuditDetails,
    Json(request): Json<PinKeyRequest>,
) -> Result<Json<ForgottenRadioKey>, Problem> {
    let key = parse_node_key("public_key", &request.public_key)?;
    // A public key identifies a radio, so it must not reach the node's log.
    audit.identity(format_args!("{} {}", NodeNum(number), STANDARD.encode(key)));
    Ok(Json(replace_pinned_key(&cluster, number, Some(key)).await?))
}

async fn replace_pinned_key(
    cluster: &ClusterClient,
    number: u32,
    replacement: Option<[u8; 32]>,
) -> Result<ForgottenRadioKey, Problem> {
    let replace = |txn: &mut Transaction<'_>| {
        let before = key_changes::replace_pinned_key(txn, replacement)?;
        Ok::<_, TxnError>(before.map(|node| node.user.and_then(|user| user.key)))
    };
    let Some(forgotten) = cluster.transact(&node_entity(number), replace).await? else {
        let detail = "No gateway has received a packet from this radio. Check the node id.";
        return Err(Problem::from(codes::NOT_FOUND).detail(detail));
    };
    let keys = cluster.read(&node_entity(number), RadioKeysRow::load).await?;
    Ok(ForgottenRadioKey {
        node_id: NodeNum(number),
        forgotten_key: forgotten.map(|key| STANDARD.encode(key)),
        announced_keys: announced_keys(&keys),
    })
}
