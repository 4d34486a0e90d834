//! Admin API handlers for the blocklist and the moderation log.

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::{
    Cluster,
    entities::{Entities, Transaction},
};
use heliograph_mosaic_wire::api::{
    BlocklistEntry, HideRequest, ModerationAction, ModerationLogPage, MosaicBlocklist,
    MosaicOutcome,
};
use heliograph_server::{FieldError, Json, Problem, Query, codes};
use serde::Deserialize;
use tokio::time::sleep;
use utoipa::IntoParams;

use crate::{
    admin_api::{AdminProblems, TAG, parse_param},
    blobs::store::BlobStore,
    blocklist::{
        Blocklist,
        rows::{self, moderation_entity},
        target::{ModerationTarget, TargetPath},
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

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct LogParams {
    /// Lists only the entries with a lower number.
    #[param(value_type = Option<u64>)]
    before: Option<String>,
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

/// Hide a Mosaic user, record or blob
///
/// No node serves the data any longer, and new records of a hidden user are rejected. With `remove`,
/// the stored data is also deleted permanently, which can take several minutes.
#[utoipa::path(
    put, path = "/admin/v1/mosaic/hidden/{key}", tag = TAG, params(TargetPath),
    request_body = HideRequest,
    responses((status = 200, description = "The data is hidden.", body = MosaicOutcome), AdminProblems, codes::BAD_JSON),
)]
pub(crate) async fn hide_mosaic_data(
    State(service): State<Arc<ModerationService>>,
    target: ModerationTarget,
    Json(HideRequest { reason, remove }): Json<HideRequest>,
) -> Result<Json<MosaicOutcome>, Problem> {
    if reason.is_empty() || reason.chars().count() > MAX_REASON_CHARS {
        let detail = format!("must have 1 to {MAX_REASON_CHARS} characters").into();
        return Err(vec![FieldError { field: "reason", code: "invalid", detail }].into());
    }
    service.blocklist.record_moderation(ModerationAction::Hidden, &target, &reason).await?;
    if remove {
        // Wait before deleting the content. Until a node has loaded the new blocklist, it still
        // accepts new submissions of that content.
        sleep(PROPAGATION_DELAY).await;
        service.remove_target(&target).await?;
        service.blocklist.record_moderation(ModerationAction::Removed, &target, &reason).await?;
    }
    tracing::info!(is_removed = remove, "operator hid Mosaic content");
    Ok(Json(MosaicOutcome::Done))
}

/// Stop hiding a Mosaic user, record or blob
///
/// Data that was deleted is not restored.
#[utoipa::path(
    delete, path = "/admin/v1/mosaic/hidden/{key}", tag = TAG, params(TargetPath),
    responses((status = 200, description = "The data is not hidden.", body = MosaicOutcome), AdminProblems),
)]
pub(crate) async fn unhide_mosaic_data(
    State(service): State<Arc<ModerationService>>,
    target: ModerationTarget,
) -> Result<Json<MosaicOutcome>, Problem> {
    service.blocklist.record_moderation(ModerationAction::Shown, &target, "").await?;
    tracing::info!("operator unhid Mosaic content");
    Ok(Json(MosaicOutcome::Done))
}

/// List the hidden Mosaic users, records and blobs
#[utoipa::path(
    get, path = "/admin/v1/mosaic/hidden", tag = TAG,
    responses((status = 200, description = "The blocklist.", body = MosaicBlocklist), codes::UNAVAILABLE),
)]
pub(crate) async fn list_hidden_mosaic_data(
    State(service): State<Arc<ModerationService>>,
) -> Result<Json<MosaicBlocklist>, Problem> {
    let deadline = service.timeout.deadline();
    let entries =
        service.entities.read(&moderation_entity(), deadline, rows::load_blocklist).await?;
    let hidden = entries.into_iter().map(|(key, row)| BlocklistEntry {
        key,
        reason: row.reason,
        since: row.since_ms / 1000,
        removed: row.is_removed,
    });
    Ok(Json(MosaicBlocklist { hidden: hidden.collect() }))
}

/// List the actions of Mosaic moderators
#[utoipa::path(
    get, path = "/admin/v1/mosaic/log", tag = TAG, params(LogParams),
    responses((status = 200, description = "One page.", body = ModerationLogPage), AdminProblems),
)]
pub(crate) async fn list_mosaic_moderation_log(
    State(service): State<Arc<ModerationService>>,
    Query(params): Query<LogParams>,
) -> Result<Json<ModerationLogPage>, Problem> {
    let detail = "must be the number of a moderation log entry";
    let before = parse_param("before", params.before.as_deref(), detail, |text| text.parse().ok())?;
    let page =
        |txn: &mut Transaction<'_>| rows::load_log(txn, before.unwrap_or(u64::MAX), PAGE_SIZE);
    let entries =
        service.entities.read(&moderation_entity(), service.timeout.deadline(), page).await?;
    Ok(Json(ModerationLogPage { entries }))
}
