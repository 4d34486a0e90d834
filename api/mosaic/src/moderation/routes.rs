//! Admin API handlers for the blocklist and the moderation log.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Cluster,
    entities::{Entities, Transaction},
};
use heliograph_server::{FieldError, HttpResponse, Problem, RequestContext, json_response};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::time::sleep;

use crate::{
    blobs::store::BlobStore,
    blocklist::{
        Blocklist,
        rows::{self, ModerationAction, moderation_entity},
        target::ModerationTarget,
    },
    config::MosaicConfig,
    records::{replace_and_remove, rows::RecordPosition, store::RecordStore},
    timeout::ClusterTimeout,
};

/// Time to wait between hiding content and deleting it. During this time, all nodes load the new
/// blocklist and finish the submissions that were already in progress.
const PROPAGATION_DELAY: Duration = Duration::from_secs(3);
/// Maximum length of a moderation reason, in characters.
const MAX_REASON_CHARS: usize = 200;
/// Maximum number of moderation log entries in one response.
const PAGE_SIZE: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HideRequest {
    reason: String,
    #[serde(default)]
    remove: bool,
}

/// Hides, unhides and removes content for operators.
pub(crate) struct ModerationService {
    entities: Entities,
    timeout: ClusterTimeout,
    blocklist: Arc<Blocklist>,
    records: Arc<RecordStore>,
    blobs: Arc<BlobStore>,
}

impl ModerationService {
    pub(crate) fn new(
        cluster: &Cluster,
        config: &MosaicConfig,
        blocklist: &Arc<Blocklist>,
        records: &Arc<RecordStore>,
        blobs: &Arc<BlobStore>,
    ) -> Self {
        Self {
            entities: cluster.entities.clone(),
            timeout: ClusterTimeout(config.cluster_timeout),
            blocklist: Arc::clone(blocklist),
            records: Arc::clone(records),
            blobs: Arc::clone(blobs),
        }
    }

    /// Handles `PUT hidden/{key}`, which hides a user, record or blob. With `remove`, the data is
    /// also deleted permanently.
    pub(crate) async fn hide(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let target = ModerationTarget::from_request(ctx)?;
        let HideRequest { reason, remove } = ctx.json("Send {\"reason\": \"spam\"}.").await?;
        if reason.is_empty() || reason.chars().count() > MAX_REASON_CHARS {
            let detail = format!("must have 1 to {MAX_REASON_CHARS} characters").into();
            return Err(vec![FieldError { field: "reason", code: "invalid", detail }].into());
        }
        self.blocklist.record_moderation(ModerationAction::Hidden, &target, &reason).await?;
        if remove {
            // Wait before deleting the content. Until a node has loaded the new blocklist, it still
            // accepts new submissions of that content.
            sleep(PROPAGATION_DELAY).await;
            self.remove_target(&target).await?;
            self.blocklist.record_moderation(ModerationAction::Removed, &target, &reason).await?;
        }
        tracing::info!(is_removed = remove, "operator hid Mosaic content");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Handles `DELETE hidden/{key}`, which makes hidden content available again unless it was
    /// deleted.
    pub(crate) async fn unhide(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        let target = ModerationTarget::from_request(ctx)?;
        self.blocklist.record_moderation(ModerationAction::Shown, &target, "").await?;
        tracing::info!("operator unhid Mosaic content");
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Handles `GET hidden`, which lists the blocklist entries with their times and reasons.
    pub(crate) async fn list_hidden(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let entries = self
            .entities
            .read(&moderation_entity(), self.timeout.deadline(), rows::load_blocklist)
            .await?;
        let to_json = |(target, row): &(String, rows::BlocklistRow)| {
            json!({
                "key": target,
                "reason": row.reason,
                "since": row.since_ms / 1000,
                "removed": row.is_removed,
            })
        };
        let hidden: Vec<_> = entries.iter().map(to_json).collect();
        Ok(json_response(StatusCode::OK, &json!({ "hidden": hidden })))
    }

    /// Handles `GET log?before=NUMBER`, which lists moderation actions, newest first.
    pub(crate) async fn list_moderation_log(
        &self,
        ctx: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let before = ctx.query_param("before").map_or(Ok(u64::MAX), |before| before.parse());
        let before = before.map_err(|_| {
            let detail = "must be the number of a moderation log entry".into();
            vec![FieldError { field: "before", code: "invalid", detail }]
        })?;
        let page = |txn: &mut Transaction<'_>| rows::load_log(txn, before, PAGE_SIZE);
        let entries =
            self.entities.read(&moderation_entity(), self.timeout.deadline(), page).await?;
        Ok(json_response(StatusCode::OK, &json!({ "entries": entries })))
    }

    async fn remove_target(&self, target: &ModerationTarget) -> Result<(), Problem> {
        match target {
            ModerationTarget::User(user) => {
                self.records.erase_user_records(user, RecordPosition::NEWEST).await?;
                self.blobs.remove_user_blobs(user).await?;
            }
            ModerationTarget::Blob(hash) => self.blobs.remove_blob(hash).await?,
            ModerationTarget::Record(id) => {
                self.records.remove_referenced(id, None, replace_and_remove::remove).await?;
            }
        }
        Ok(())
    }
}
