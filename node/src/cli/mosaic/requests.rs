//! The admin API requests of `heliograph mosaic`.

use heliograph_client::{AdminClient, MosaicSelector};
use heliograph_mosaic_wire::api::{
    BlocklistEntry, HideResponse, ModerationLogEntry, MosaicUsagePage, MosaicUserPage,
    UnapprovedRecord,
};

use crate::{
    cli::cluster::client::{ClusterClient, can_retry_idempotent},
    exit::ExitError,
};

impl ClusterClient {
    /// Hides one Mosaic record, or all records of a user. If `remove` is `true`, the records are
    /// deleted permanently.
    pub(super) async fn hide_records(
        &self,
        key: &str,
        reason: &str,
        remove: bool,
    ) -> Result<HideResponse, ExitError> {
        let hide = async |client: AdminClient| client.hide_records(key, reason, remove).await;
        self.call(can_retry_idempotent, hide).await
    }

    /// Lets clients read Mosaic records again that an operator had hidden.
    pub(super) async fn unhide_records(&self, key: &str) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.unhide_records(key).await).await
    }

    /// Lists the Mosaic users and records that an operator has hidden from clients.
    pub(super) async fn hidden_records(&self) -> Result<Vec<BlocklistEntry>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.hidden_records().await).await
    }

    /// Returns one page of the moderation log.
    pub(super) async fn moderations(
        &self,
        before: u64,
    ) -> Result<Vec<ModerationLogEntry>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.moderation_log(before).await).await
    }

    /// Lists the Mosaic records that await moderation.
    pub(super) async fn unapproved_records(&self) -> Result<Vec<UnapprovedRecord>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.unapproved_records().await).await
    }

    /// Approves or rejects a Mosaic record that awaits moderation.
    pub(super) async fn moderate_record(&self, id: &str, approve: bool) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.moderate_record(id, approve).await)
            .await
    }

    /// Adds a user to this Mosaic server, optionally until an expiry time.
    pub(super) async fn add_mosaic_user(
        &self,
        key: &str,
        until: Option<u64>,
    ) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.add_mosaic_user(key, until).await)
            .await
    }

    /// Removes a user from the list of users whose records the cluster's Mosaic server accepts.
    pub(super) async fn remove_mosaic_user(&self, key: &str) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.remove_mosaic_user(key).await).await
    }

    /// Returns one page of this Mosaic server's users.
    pub(super) async fn mosaic_users(
        &self,
        after: Option<&str>,
    ) -> Result<MosaicUserPage, ExitError> {
        self.call(can_retry_idempotent, async |client| client.mosaic_users(after).await).await
    }

    /// Returns one page of a report on how much stored Mosaic data matches `selector`.
    pub(super) async fn mosaic_usage(
        &self,
        selector: &MosaicSelector,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, ExitError> {
        let list = async |client: AdminClient| client.mosaic_usage(selector, cursor).await;
        self.try_call_idempotent(list).await.map_err(|error| self.remote_error(error))
    }

    /// Removes one page of the Mosaic records and blobs that match `selector`. With `dry_run`, only
    /// reports what would be removed.
    pub(super) async fn prune_mosaic(
        &self,
        selector: &MosaicSelector,
        dry_run: bool,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, ExitError> {
        let prune =
            async |client: AdminClient| client.prune_mosaic(selector, dry_run, cursor).await;
        self.try_call_idempotent(prune).await.map_err(|error| self.remote_error(error))
    }
}
