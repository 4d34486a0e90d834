//! Bundles the services that check records and blobs before they are stored.

use std::sync::Arc;

use heliograph_mosaic_wire::{PublicKey, ResultCode};

use crate::{
    admission_webhook::AdmissionWebhook,
    blocklist::Blocklist,
    connected_client::Client,
    disk_admission::{DataClass, StorageAdmission},
    error::error_to_outcome,
    limits::write::WriteLimiter,
    publishing_policy::UserService,
};

/// The services that decide whether a client may store data.
#[derive(Clone)]
pub(crate) struct WriteChecks {
    pub(crate) limiter: Arc<WriteLimiter>,
    pub(crate) blocklist: Arc<Blocklist>,
    pub(crate) users: Arc<UserService>,
    pub(crate) storage: Arc<StorageAdmission>,
    pub(crate) webhook: Option<Arc<AdmissionWebhook>>,
}

impl WriteChecks {
    /// Checks that a request of `user` may create this many small rows, such as tombstones. Each
    /// row counts as a record toward the client's rate limit.
    pub(crate) async fn admit_rows(
        &self,
        client: &Client,
        user: &PublicKey,
        rows: usize,
    ) -> Result<(), ResultCode> {
        if !self.limiter.try_charge_record(&client.addr, rows.saturating_sub(1)) {
            return Err(ResultCode::TOO_FAST);
        }
        let has_space = self.storage.has_disk_share(DataClass::Posts, Some(user)).await;
        has_space.map_err(error_to_outcome)?.then_some(()).ok_or(ResultCode::TEMPORARY_ERROR)
    }
}
