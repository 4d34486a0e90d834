//! Admin API handlers for the blocklist and the moderation log.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::entities::Transaction;
use heliograph_mosaic_wire::{
    PublicKey, Reference, Timestamp,
    api::{
        BlocklistEntry, HideRequest, HideResponse, ModerationAction, ModerationLogPage,
        MosaicBlocklist, MosaicOutcome,
    },
};
use heliograph_server::{AuditDetails, FieldError, Json, Problem, Query, codes};
use serde::Deserialize;
use tokio::time::sleep;
use utoipa::IntoParams;

use super::survey::{Findings, Listing, load_listed, survey};
use crate::{
    admin_api::{AdminProblems, CURSOR_DETAIL, TAG, invalid, parse_param},
    blobs::store::{remove_blob, remove_user_blobs},
    blocklist::{
        rows,
        target::{ModerationTarget, TargetPath},
    },
    publishing_policy::ListParams,
    records::{rows::RecordPosition, store::StoredRecord, transactions},
    stores::Stores,
};

/// Time to wait between hiding content and deleting it. During this time, all nodes load the new
/// blocklist and finish the submissions that were already in progress.
const PROPAGATION_DELAY: Duration = Duration::from_secs(3);
/// Maximum length of a moderation reason, in characters.
const MAX_REASON_CHARS: usize = 200;
/// Maximum number of moderation log entries in one response.
const PAGE_SIZE: usize = 200;
/// Maximum number of blocklist entries in one response. With the longest reasons, they take 5 MB.
const BLOCKLIST_PAGE_SIZE: usize = 5_000;
/// Maximum number of entries in a response's list of remaining content, which then takes 70 KB.
const MAX_REMAINING: usize = 1_000;
/// Start of the reason for which a blob is hidden together with a record.
const LINKED_FROM: &str = "linked from ";

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct LogParams {
    /// Lists only the entries with a lower number.
    #[param(value_type = Option<u64>)]
    before: Option<String>,
}

/// Deletes the public records that the subkey `key` has signed for other authors.
async fn remove_signed_records(stores: &Stores, key: &PublicKey) -> Result<(), Problem> {
    let (records, listing) = (&stores.records, Listing::SignedBy(key));
    let mut page = listing.page(records, None).await?;
    while let Some((last, _)) = page.last() {
        for entry in &page {
            let Some(record) = load_listed(records, entry).await? else { continue };
            let prune = |txn: &mut Transaction<'_>| transactions::prune(txn, &record);
            records.change_author(&record.author(), prune).await?;
        }
        page = listing.page(records, Some(last)).await?;
    }
    Ok(())
}

async fn remove_target(stores: &Stores, target: &ModerationTarget) -> Result<(), Problem> {
    match target {
        ModerationTarget::User(user) => {
            stores.records.erase_user_records(user, RecordPosition::NEWEST).await?;
            remove_signed_records(stores, user).await?;
            remove_user_blobs(stores, user, Timestamp::MAX).await?;
        }
        ModerationTarget::Blob(hash) => remove_blob(stores, hash).await?,
        ModerationTarget::Record(id) => {
            if let Some(StoredRecord { record, .. }) = stores.records.find_by_id(id).await? {
                let take_down = |txn: &mut Transaction<'_>| transactions::take_down(txn, &record);
                stores.records.change_author(&record.author(), take_down).await?;
            }
        }
        ModerationTarget::Address(address) => {
            stores.records.remove_versions(address, RecordPosition::NEWEST).await?;
        }
        // `hide_mosaic_data` rejects this case, because only pruning works in pages.
        ModerationTarget::Kind(_) => {}
    }
    Ok(())
}

async fn reason_for(stores: &Stores, target: &ModerationTarget) -> Result<Option<String>, Problem> {
    let entry = stores.blocklist.read(|txn| rows::load_entry(txn, &target.to_string())).await?;
    Ok(entry.map(|entry| entry.reason))
}

/// Hides the blobs that belong to a hidden record, and returns each with its reason.
async fn hide_attachments(
    stores: &Stores,
    reference: &Reference,
    attachments: BTreeSet<ModerationTarget>,
) -> Result<Vec<(ModerationTarget, String)>, Problem> {
    let (own_reason, mut hidden) = (format!("{LINKED_FROM}{reference}"), Vec::new());
    for blob in attachments {
        // The reason decides whether unhiding the record also unhides the blob.
        let reason = match reason_for(stores, &blob).await? {
            None => own_reason.clone(),
            Some(reason) if reason == own_reason || !reason.starts_with(LINKED_FROM) => reason,
            Some(_) => format!("{LINKED_FROM}several hidden records"),
        };
        stores.blocklist.record_moderation(ModerationAction::Hidden, &blob, &reason).await?;
        hidden.push((blob, reason));
    }
    Ok(hidden)
}

/// Unhides the blobs that were hidden only because this record links to them.
async fn unhide_attachments(stores: &Stores, target: &ModerationTarget) -> Result<(), Problem> {
    let Findings { attachments, remaining, .. } = survey(stores, target).await?;
    for blob in attachments.into_iter().chain(remaining) {
        if reason_for(stores, &blob).await? == Some(format!("{LINKED_FROM}{target}")) {
            stores.blocklist.record_moderation(ModerationAction::Shown, &blob, "").await?;
        }
    }
    Ok(())
}

/// Hide a Mosaic user, record, kind or blob
///
/// No node serves or accepts the data any longer. Hiding a record also hides the blobs that it
/// links to, unless another key has uploaded them. The response lists those blobs. With `remove`,
/// the stored data is also deleted permanently, which can take several minutes.
#[utoipa::path(
    put, path = "/admin/v1/mosaic/hidden/{key}", tag = TAG, params(TargetPath),
    security(("admin_token" = ["operator"])),
    request_body = HideRequest,
    responses((status = 200, description = "The data is hidden.", body = HideResponse), AdminProblems, codes::BAD_JSON),
)]
pub(crate) async fn hide_mosaic_data(
    State(stores): State<Arc<Stores>>,
    target: ModerationTarget,
    audit: AuditDetails,
    Json(HideRequest { reason, remove }): Json<HideRequest>,
) -> Result<Json<HideResponse>, Problem> {
    audit.new_value(if remove { "removed" } else { "hidden" });
    if reason.is_empty() || reason.chars().count() > MAX_REASON_CHARS {
        let detail = format!("must have 1 to {MAX_REASON_CHARS} characters").into();
        return Err(vec![FieldError { field: "reason", code: "invalid", detail }].into());
    }
    if remove && matches!(target, ModerationTarget::Kind(_)) {
        let detail = "must be false for a kind: hide the kind, then delete its records with \
                      `heliograph mosaic prune --kind KIND`";
        return Err(invalid("remove", detail));
    }
    stores.blocklist.record_moderation(ModerationAction::Hidden, &target, &reason).await?;
    let Findings { attachments, mut remaining, is_missing } = match target {
        // Reading all records of a user takes too long for a request that only hides the user.
        ModerationTarget::User(_) if !remove => Findings::default(),
        _ => survey(&stores, &target).await?,
    };
    if !remove {
        remaining.retain(|other| !stores.blocklist.contains(other));
    }
    let mut hidden = Vec::new();
    if let ModerationTarget::Record(reference) | ModerationTarget::Address(reference) = &target {
        hidden = hide_attachments(&stores, reference, attachments).await?;
    }
    // Remove the record last, because a retry needs it to find the blobs.
    hidden.push((target, reason));
    if remove {
        // Log the remaining content first, because no retry can find it once the records are gone.
        let note = format!("related to {target}");
        for other in &remaining {
            stores.blocklist.record_moderation(ModerationAction::Kept, other, &note).await?;
        }
        // Wait before deleting the content. Until a node has loaded the new blocklist, it still
        // accepts new submissions of that content.
        sleep(PROPAGATION_DELAY).await;
        for (target, reason) in &hidden {
            remove_target(&stores, target).await?;
            stores.blocklist.record_moderation(ModerationAction::Removed, target, reason).await?;
        }
    }
    tracing::info!(is_removed = remove, "operator hid Mosaic content");
    Ok(Json(HideResponse {
        outcome: MosaicOutcome::Done,
        remaining: remaining.iter().take(MAX_REMAINING).map(ToString::to_string).collect(),
        is_truncated: remaining.len() > MAX_REMAINING,
        is_missing,
    }))
}

/// Stop hiding a Mosaic user, record, kind or blob
///
/// Data that was deleted is not restored.
#[utoipa::path(
    delete, path = "/admin/v1/mosaic/hidden/{key}", tag = TAG, params(TargetPath),
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "The data is not hidden.", body = MosaicOutcome), AdminProblems),
)]
pub(crate) async fn unhide_mosaic_data(
    State(stores): State<Arc<Stores>>,
    target: ModerationTarget,
) -> Result<Json<MosaicOutcome>, Problem> {
    stores.blocklist.record_moderation(ModerationAction::Shown, &target, "").await?;
    if matches!(target, ModerationTarget::Record(_) | ModerationTarget::Address(_)) {
        unhide_attachments(&stores, &target).await?;
    }
    tracing::info!("operator unhid Mosaic content");
    Ok(Json(MosaicOutcome::Done))
}

/// List the hidden Mosaic users, records, kinds and blobs
#[utoipa::path(
    get, path = "/admin/v1/mosaic/hidden", tag = TAG, params(ListParams),
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "One page.", body = MosaicBlocklist), AdminProblems),
)]
pub(crate) async fn list_hidden_mosaic_data(
    State(stores): State<Arc<Stores>>,
    Query(params): Query<ListParams>,
) -> Result<Json<MosaicBlocklist>, Problem> {
    let after =
        parse_param("after", params.after.as_deref(), CURSOR_DETAIL, ModerationTarget::parse)?;
    let after = after.map(|target| target.to_string()).unwrap_or_default();
    let mut list = MosaicBlocklist { hidden: Vec::new(), next: Some(after) };
    while list.hidden.len() < BLOCKLIST_PAGE_SIZE
        && let Some(after) = list.next.take()
    {
        let page = stores.blocklist.read(|txn| rows::load_page(txn, &after)).await?;
        list.next = page.get(rows::PAGE_SIZE - 1).map(|(last, _)| last.clone());
        list.hidden.extend(page.into_iter().map(|(key, row)| BlocklistEntry {
            key,
            reason: row.reason,
            since: row.since_ms / 1000,
            removed: row.is_removed,
        }));
    }
    Ok(Json(list))
}

/// List the actions of Mosaic moderators
#[utoipa::path(
    get, path = "/admin/v1/mosaic/log", tag = TAG, params(LogParams),
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "One page.", body = ModerationLogPage), AdminProblems),
)]
pub(crate) async fn list_mosaic_moderation_log(
    State(stores): State<Arc<Stores>>,
    Query(params): Query<LogParams>,
) -> Result<Json<ModerationLogPage>, Problem> {
    let detail = "must be the number of a moderation log entry";
    let before = parse_param("before", params.before.as_deref(), detail, |text| text.parse().ok())?;
    let page =
        |txn: &mut Transaction<'_>| rows::load_log(txn, before.unwrap_or(u64::MAX), PAGE_SIZE);
    Ok(Json(ModerationLogPage { entries: stores.blocklist.read(page).await? }))
}
