//! Optional storage of the cluster CA inside the cluster.
//!
//! If an operator stores the CA, each node renews its own certificate well before it expires.

use std::sync::Arc;

use axum::extract::State;
use heliograph_admin_wire::{CaRequest, CaStatus, ChangeResponse};
use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Transaction, TxnError, impl_row,
};
use heliograph_server::{Json, Problem, codes};
use serde::{Deserialize, Serialize};

use crate::{
    deadline::deadline,
    error::{Accepted, ChangeProblems, ClusterProblems},
};

pub(crate) const CLUSTER_CA: EntityKind = EntityKind(40);

/// A function that returns `true` if this node would trust the certificates that a CA signs.
pub type CaCheck = Arc<dyn Fn(&ClusterCa) -> bool + Send + Sync>;

/// The certificate authority (CA) that signs node certificates. It is stored in the cluster as a
/// replicated row, and all such rows are encrypted at rest.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(deny_unknown_fields)]
#[debug("ClusterCa")]
pub struct ClusterCa {
    /// The CA certificate in PEM format.
    pub certificate: String,
    /// The CA's private key in PEM format.
    pub key: String,
}
impl_row!(ClusterCa, Operator);

impl ClusterCa {
    /// Returns the id of the entity (a group of replicated rows) that stores the cluster's
    /// certificate authority.
    pub fn entity_id() -> EntityId {
        EntityId::new(CLUSTER_CA, "nodes").expect("the constant is a valid entity key")
    }

    /// Reads the stored CA, if any, in a transaction on [`ClusterCa::entity_id`].
    ///
    /// # Errors
    /// Returns a [`TxnError`] if the row cannot be read or decoded.
    pub fn load(txn: &mut Transaction<'_>) -> Result<Option<Self>, TxnError> {
        txn.get("")
    }
}

/// Check whether the cluster stores its CA.
#[utoipa::path(
    get, path = "/admin/v1/authority", operation_id = "getCaStatus", tag = "certificates",
    security(("admin_token" = ["viewer"])),
    responses(
        (status = 200, description = "The state of the CA", body = CaStatus),
        ClusterProblems,
    ),
)]
pub(crate) async fn status(State(entities): State<Entities>) -> Result<Json<CaStatus>, Problem> {
    let stored = entities.read(&ClusterCa::entity_id(), deadline(), ClusterCa::load).await?;
    Ok(Json(CaStatus { is_stored: stored.is_some() }))
}

/// Store the CA, so that nodes renew their own certificates.
#[utoipa::path(
    put, path = "/admin/v1/authority", operation_id = "storeCa", tag = "certificates",
    request_body = CaRequest,
    responses(Accepted, codes::BAD_JSON, ChangeProblems),
)]
pub(crate) async fn store(
    State((entities, is_trusted)): State<(Entities, CaCheck)>,
    Json(CaRequest { certificate, key }): Json<CaRequest>,
) -> Result<Json<ChangeResponse>, Problem> {
    let ca = ClusterCa { certificate, key };
    if !is_trusted(&ca) {
        let detail = "This is the CA of another cluster, or it is invalid. To store a new CA, \
                      first add it to `peer.ca-file` on every node.";
        return Err(Problem::from(codes::CONFLICT).detail(detail));
    }
    write(&entities, Some(&ca)).await
}

/// Delete the stored CA, which stops automatic renewal.
#[utoipa::path(
    delete,
    path = "/admin/v1/authority",
    operation_id = "deleteCa",
    tag = "certificates",
    responses(Accepted, ClusterProblems)
)]
pub(crate) async fn remove(
    State(entities): State<Entities>,
) -> Result<Json<ChangeResponse>, Problem> {
    write(&entities, None).await
}

async fn write(
    entities: &Entities,
    ca: Option<&ClusterCa>,
) -> Result<Json<ChangeResponse>, Problem> {
    let put = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
        match ca {
            Some(ca) => txn.put("", ca),
            None => txn.delete(""),
        }
        Ok(())
    };
    let key = entities.new_idempotency_key();
    entities.transact(&ClusterCa::entity_id(), key, deadline(), put).await?;
    Ok(Json(ChangeResponse::DONE))
}
