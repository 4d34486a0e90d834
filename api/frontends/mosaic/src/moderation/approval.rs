//! Lets operators approve or decline replies from authors who are not users of this server. Used
//! with [`InboxPolicy::Moderated`].

use std::{sync::Arc, time::Duration};

use axum::extract::State;
use heliograph_cluster_api::{
    entities::{EntityId, RowRange},
    settings::InboxPolicy,
};
use heliograph_mosaic_wire::api::{
    ModerationAction, MosaicOutcome, UnapprovedRecord, UnapprovedRecords,
};
use heliograph_server::{Json, Problem, codes, problems};
use metrics::gauge;

use crate::{
    admin_api::TAG,
    blocklist::target::{ModerationTarget, TargetPath},
    error::MosaicError,
    metrics::UNAPPROVED_RECORDS,
    records::{
        rows::{AUTHOR, Audience, RecordPosition, UNAPPROVED_PREFIX},
        store::StoredRecord,
    },
    stores::Stores,
};

/// Maximum number of records awaiting a moderator's approval that the admin API lists, and that the
/// metric counts.
const PAGE_SIZE: usize = 100;
/// Maximum number of index pages to scan when looking for records that await a moderator's
/// approval. Scanning this many pages takes a few seconds.
///
/// Records that an operator has hidden are skipped, but stay in the index. If hidden records fill
/// all of these pages, the scan cannot reach the other records. The operator must then delete some
/// hidden records.
const MAX_SCANNED_PAGES: usize = 1000;
/// Maximum number of characters shown per record, the same as on the HTML pages.
const MAX_PREVIEW_CHARS: usize = 2000;
/// Interval between updates of the metric that counts the records awaiting a moderator's approval.
const METRICS_INTERVAL: Duration = Duration::from_secs(60);
/// Pause between the pages that the metric's scan reads, so that its cost per second does not grow
/// with the number of hidden records.
const METRICS_PAGE_DELAY: Duration = Duration::from_secs(1);

problems!(DecisionProblems: codes::VALIDATION_FAILED, codes::NOT_FOUND, codes::UNAVAILABLE);

/// Periodically updates the metric that counts the records awaiting a moderator's approval.
pub(crate) async fn run_unapproved_gauge(stores: Arc<Stores>) {
    loop {
        if stores.cluster.settings().mosaic_inbox == InboxPolicy::Moderated
            && let Ok(pending) = scan_unapproved(&stores, METRICS_PAGE_DELAY).await
        {
            gauge!(UNAPPROVED_RECORDS).set(pending.len() as f64);
        }
        tokio::time::sleep(METRICS_INTERVAL).await;
    }
}

/// Returns the newest records awaiting approval. Records whose id or author is hidden are
/// skipped, so hiding a spammer clears the spam from the queue. The index does not show a
/// record's kind, address or signer, so other hidden records stay until they are declined.
async fn scan_unapproved(
    stores: &Stores,
    page_delay: Duration,
) -> Result<Vec<(EntityId, RecordPosition)>, MosaicError> {
    let (mut pending, mut range) =
        (Vec::new(), [RowRange::with_prefix(UNAPPROVED_PREFIX, PAGE_SIZE)]);
    for _ in 0..MAX_SCANNED_PAGES {
        let page = stores.records.scan_indexes(AUTHOR, &range).await?;
        pending.extend(page.iter().take(PAGE_SIZE).filter_map(|(key, entity)| {
            let (position, author) =
                (RecordPosition::from_key(key)?, entity.key.as_str().parse().ok()?);
            (!stores.blocklist.blocks_record_id(&author, position.id()))
                .then(|| (entity.clone(), position))
        }));
        match page.get(PAGE_SIZE - 1) {
            Some((last, _)) if pending.len() < PAGE_SIZE => {
                range[0].from = [&last[..], &[0]].concat().into();
                tokio::time::sleep(page_delay).await;
            }
            _ => break,
        }
    }
    pending.truncate(PAGE_SIZE);
    Ok(pending)
}

async fn moderate(
    stores: &Stores,
    target: ModerationTarget,
    action: ModerationAction,
    audience: Audience,
) -> Result<Json<MosaicOutcome>, Problem> {
    let not_found =
        || Problem::from(codes::NOT_FOUND).detail("No record with this id is awaiting approval.");
    let ModerationTarget::Record(id) = target else { return Err(not_found()) };
    let stored = stores.records.find_by_id(&id).await?.ok_or_else(not_found)?;
    if stored.audience != audience {
        if stored.audience == Audience::ByKind {
            return Err(not_found());
        }
        // Add the moderator's decision to the moderation log before changing who can read the
        // record, so that no decision takes effect without a log entry.
        stores.blocklist.record_moderation(action, &target, "").await?;
        stores.records.set_audience(&stored.record, audience).await?;
    }
    Ok(Json(MosaicOutcome::Done))
}

/// List the Mosaic replies that await approval
///
/// Replies need approval only if `mosaic-inbox` is `moderated`.
#[utoipa::path(
    get, path = "/admin/v1/mosaic/unapproved", tag = TAG,
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "The queue.", body = UnapprovedRecords), codes::UNAVAILABLE),
)]
pub(crate) async fn list_unapproved_mosaic_records(
    State(stores): State<Arc<Stores>>,
) -> Result<Json<UnapprovedRecords>, Problem> {
    let mut records = Vec::new();
    for (entity, position) in scan_unapproved(&stores, Duration::ZERO).await? {
        let stored = stores.records.load_record(&entity, &position).await?;
        let Some(StoredRecord { record, received_ms, .. }) = stored else { continue };
        let tags = record.tags().map(|tag| match tag.as_notify() {
            Some(user) => format!("notify {user}\n"),
            None => format!("{}\n", tag.bytes().escape_ascii()),
        });
        records.push(UnapprovedRecord {
            id: record.id().to_string(),
            author: record.author().to_string(),
            since: received_ms / 1000,
            bytes: record.payload().len(),
            text: record
                .is_plain_text()
                .then(|| preview(&String::from_utf8_lossy(record.payload()))),
            tags: preview(&tags.collect::<String>()),
        });
    }
    Ok(Json(UnapprovedRecords { records }))
}

fn preview(text: &str) -> String {
    let end = text.char_indices().nth(MAX_PREVIEW_CHARS);
    end.map_or_else(|| text.to_owned(), |(end, _)| format!("{}\n[truncated]", &text[..end]))
}

/// Make a Mosaic reply public
#[utoipa::path(
    post, path = "/admin/v1/mosaic/unapproved/{key}/approve", tag = TAG, params(TargetPath),
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "Approved.", body = MosaicOutcome), DecisionProblems),
)]
pub(crate) async fn approve_mosaic_record(
    State(stores): State<Arc<Stores>>,
    target: ModerationTarget,
) -> Result<Json<MosaicOutcome>, Problem> {
    moderate(&stores, target, ModerationAction::Approved, Audience::ByKind).await
}

/// Decline to make a Mosaic reply public
///
/// Only its author and the users that it notifies can read it.
#[utoipa::path(
    post, path = "/admin/v1/mosaic/unapproved/{key}/decline", tag = TAG, params(TargetPath),
    security(("admin_token" = ["operator"])),
    responses((status = 200, description = "Declined.", body = MosaicOutcome), DecisionProblems),
)]
pub(crate) async fn decline_mosaic_record(
    State(stores): State<Arc<Stores>>,
    target: ModerationTarget,
) -> Result<Json<MosaicOutcome>, Problem> {
    moderate(&stores, target, ModerationAction::Declined, Audience::Participants).await
}
