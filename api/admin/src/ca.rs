//! The authority that signs the cluster's nodes, where an operator has put it into the cluster's care: then each node
//! renews its own certificate, long before that ends.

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

/// Signs nodes. Kept sealed, as all rows are.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterCa {
    /// Its certificate, PEM.
    pub certificate: String,
    /// The certificate's key, PEM.
    pub key: String,
}
impl Row for ClusterCa {}

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

impl ClusterCa {
    /// The entity that has it.
    pub fn entity_id() -> EntityId {
        EntityId::new(CLUSTER_CA, "nodes").expect("a word is a key")
    }

    /// What the cluster has in its care, in the rows of that entity.
    ///
    /// # Errors
    /// As all reading of rows.
    pub fn load(txn: &mut Transaction<'_>) -> Result<Option<Self>, TxnError> {
        txn.get("")
    }
}

/// Takes it into the cluster's care, and out of it.
pub(crate) struct CaStore(pub(crate) Entities);

impl CaStore {
    pub(crate) async fn status(&self, _: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let stored = self.0.read(&ClusterCa::entity_id(), deadline(), ClusterCa::load).await?;
        Ok(json_response(StatusCode::OK, &json!({ "is_kept": stored.is_some() })))
    }

    pub(crate) async fn store(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let hint = "Send {\"certificate\": PEM, \"key\": PEM}: `heliograph cluster certificates --keep` does.";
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
