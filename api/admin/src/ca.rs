//! Optional storage of the cluster CA inside the cluster.
//!
//! If an operator stores the CA, each node renews its own certificate well before it expires.

use std::fmt;

use heliograph_cluster_api::entities::{
    Entities, EntityId, EntityKind, Row, Transaction, TxnError,
};
use heliograph_server::{HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::deadline::deadline;

pub(crate) const CLUSTER_CA: EntityKind = EntityKind(40);

/// The certificate authority (CA) that signs node certificates. It is stored in the cluster as a
/// replicated row, and all such rows are encrypted at rest.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterCa {
    /// The CA certificate in PEM format.
    pub certificate: String,
    /// The CA's private key in PEM format.
    pub key: String,
}
impl Row for ClusterCa {}

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterCa")
    }
}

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

/// Request handlers that store, delete and report on the cluster CA.
pub(crate) struct CaStore(pub(crate) Entities);

impl CaStore {
    pub(crate) async fn status(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let stored = self.0.read(&ClusterCa::entity_id(), deadline(), ClusterCa::load).await?;
        Ok(json_response(StatusCode::OK, &json!({ "is_kept": stored.is_some() })))
    }

    pub(crate) async fn store(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let hint = "Send {\"certificate\": PEM, \"key\": PEM} with the certificate authority's \
             certificate and private key. Alternatively, run `heliograph cluster certificates` \
             with `--store-ca`.";
        let ca: ClusterCa = ctx.json(hint).await?;
        self.put(Some(&ca)).await
    }

    pub(crate) async fn delete(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.put(None).await
    }

    async fn put(&self, ca: Option<&ClusterCa>) -> Result<HttpResponse, Problem> {
        let put = |txn: &mut Transaction<'_>| -> Result<(), TxnError> {
            match ca {
                Some(ca) => txn.put("", ca),
                None => txn.delete(""),
            }
            Ok(())
        };
        self.0
            .transact(&ClusterCa::entity_id(), self.0.new_idempotency_key(), deadline(), put)
            .await?;
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}
