//! Admin API requests that manage the cluster's CA, report a completed backup, and read the audit
//! log.

use std::time::Duration;

use heliograph_admin_wire::{
    AuditEntries, AuditEntry, AuditQuery, BackupReport, CaRequest, CaStatus,
};
use http::Method;

use crate::{AdminClient, ClientError};

const CA_PATH: &str = "/admin/v1/authority";

impl AdminClient {
    /// Stores the cluster CA's PEM certificate and key, so that nodes renew their certificates
    /// automatically.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn store_ca(&self, certificate: &str, key: &str) -> Result<(), ClientError> {
        let request = CaRequest { certificate: certificate.to_owned(), key: key.to_owned() };
        self.call_json(Method::PUT, CA_PATH, &request, Duration::ZERO).await.map(drop)
    }

    /// Deletes the stored cluster CA, which disables automatic renewal of node certificates.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn delete_ca(&self) -> Result<(), ClientError> {
        self.client.send_empty(Method::DELETE, CA_PATH).await.map(drop)
    }

    /// Returns `true` if the cluster CA is stored for automatic certificate renewal.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn has_ca(&self) -> Result<bool, ClientError> {
        self.client.get(CA_PATH).await.map(|CaStatus { is_stored }| is_stored)
    }

    /// Tells the cluster about a completed backup, or about the content of the backup location.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected.
    pub async fn record_backup(&self, report: &BackupReport) -> Result<(), ClientError> {
        self.call_json(Method::POST, "/admin/v1/backup", report, Duration::ZERO).await.map(drop)
    }

    /// Returns the newest audit log entries that match `query`, newest first.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn audit_log(&self, query: AuditQuery) -> Result<Vec<AuditEntry>, ClientError> {
        let parameters = [
            query.category.map(|category| format!("category={}", category.name())),
            query.before.map(|before| format!("before={before}")),
            query.limit.map(|limit| format!("limit={limit}")),
        ];
        let parameters: Vec<_> = parameters.into_iter().flatten().collect();
        let path = format!("/admin/v1/audit?{}", parameters.join("&"));
        Ok(self.client.get::<AuditEntries>(&path).await?.entries)
    }
}
