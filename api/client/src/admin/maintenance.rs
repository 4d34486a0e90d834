//! Calls to a node's admin port about who signs nodes, and about what operators did.

use std::time::Duration;

use heliograph_cluster_api::admin::NodeNumber;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

const CA_PATH: &str = "/admin/v1/authority";

/// Something that an operator asked of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// When, in seconds since the Unix epoch.
    pub time: u64,
    /// What, in a word or two.
    pub action: String,
    /// About which node.
    pub node: Option<NodeNumber>,
    /// The HTTP status that it was answered with; `None` where whoever asked did not wait for it.
    pub status: Option<u16>,
}

impl AdminClient {
    /// Has nodes renew their certificates by themselves, with the authority that signs nodes; both PEM.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn store_ca(&self, certificate: &str, key: &str) -> Result<(), ClientError> {
        let body = json!({ "certificate": certificate, "key": key });
        self.client
            .call_authenticated(Method::PUT, CA_PATH, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Has them do so no more.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn delete_ca(&self) -> Result<(), ClientError> {
        self.client
            .call_authenticated(Method::DELETE, CA_PATH, None, Duration::ZERO)
            .await
            .map(drop)
    }

    /// Whether they do.
    ///
    /// # Errors
    /// As all calls.
    pub async fn has_ca(&self) -> Result<bool, ClientError> {
        #[derive(Deserialize)]
        struct CaStatus {
            #[serde(rename = "is_kept")]
            is_stored: bool,
        }
        let response =
            self.client.call_authenticated(Method::GET, CA_PATH, None, Duration::ZERO).await?;
        parse(&response).map(|CaStatus { is_stored }| is_stored)
    }

    /// Tells the cluster that it was backed up, and that more backups are to follow.
    ///
    /// # Errors
    /// As all calls.
    pub async fn record_backup(&self, started_ms: u64) -> Result<(), ClientError> {
        let body = json!({ "begun_ms": started_ms });
        let path = "/admin/v1/backup";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// What operators changed lately, the last first.
    ///
    /// # Errors
    /// As all calls.
    pub async fn audit_log(&self) -> Result<Vec<AuditEntry>, ClientError> {
        #[derive(Deserialize)]
        struct AuditLogResponse {
            entries: Vec<AuditEntry>,
        }
        let path = "/admin/v1/audit";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse(&response).map(|AuditLogResponse { entries }| entries)
    }
}
