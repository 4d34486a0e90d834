//! Admin API requests that manage the cluster's CA, report a completed backup, and read the audit
//! log.

use std::time::Duration;

use heliograph_cluster_api::admin::NodeNumber;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

const CA_PATH: &str = "/admin/v1/authority";

/// An operator request recorded in the audit log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// The time at which the operator sent the admin API request, in Unix seconds.
    pub time: u64,
    /// The short name of the operation that the operator requested through the admin API.
    pub action: String,
    /// The cluster node that the operator's request acted on, if it acted on one node.
    pub node: Option<NodeNumber>,
    /// The HTTP status of the response to the operator's request. `None` if the operator's client
    /// disconnected before the response.
    pub status: Option<u16>,
}

impl AdminClient {
    /// Stores the cluster CA's PEM certificate and key, so that nodes renew their certificates
    /// automatically.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn store_ca(&self, certificate: &str, key: &str) -> Result<(), ClientError> {
        let body = json!({ "certificate": certificate, "key": key });
        self.client
            .call_authenticated(Method::PUT, CA_PATH, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Deletes the stored cluster CA, which disables automatic renewal of node certificates.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn delete_ca(&self) -> Result<(), ClientError> {
        self.client
            .call_authenticated(Method::DELETE, CA_PATH, None, Duration::ZERO)
            .await
            .map(drop)
    }

    /// Returns `true` if the cluster CA is stored for automatic certificate renewal.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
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

    /// Tells the cluster that a backup has completed. From then on, the cluster reports when the
    /// next backup is overdue.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn record_backup(&self, started_ms: u64) -> Result<(), ClientError> {
        let body = json!({ "begun_ms": started_ms });
        let path = "/admin/v1/backup";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Returns recent audit log entries, newest first.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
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
