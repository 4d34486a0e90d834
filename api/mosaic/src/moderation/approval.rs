//! Lets operators approve or decline replies from authors who are not users of this server. Used
//! with [`InboxPolicy::Moderated`](crate::InboxPolicy::Moderated).

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::entities::{EntityId, RowRange};
use heliograph_server::{HttpResponse, Problem, RequestContext, codes, json_response};
use http::StatusCode;
use metrics::gauge;
use serde_json::json;

use crate::{
    blocklist::{Blocklist, rows::ModerationAction, target::ModerationTarget},
    error::MosaicError,
    metrics::UNAPPROVED_RECORDS,
    records::{
        rows::{AUTHOR, Audience, RecordPosition, UNAPPROVED_PREFIX},
        store::{RecordStore, StoredRecord},
    },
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

/// Admin service that lists, approves and declines replies from authors who are not users of this
/// server.
pub(crate) struct ApprovalQueue {
    blocklist: Arc<Blocklist>,
    records: Arc<RecordStore>,
}

impl ApprovalQueue {
    pub(crate) fn new(blocklist: &Arc<Blocklist>, records: &Arc<RecordStore>) -> Self {
        Self { blocklist: Arc::clone(blocklist), records: Arc::clone(records) }
    }

    /// Handles `GET unapproved`, which lists the newest records awaiting approval.
    pub(crate) async fn list_unapproved(
        &self,
        _: &mut RequestContext,
    ) -> Result<HttpResponse, Problem> {
        let mut records = Vec::new();
        for (entity, position) in self.scan_unapproved().await? {
            let Some(StoredRecord { record, received_ms, .. }) =
                self.records.load_record(&entity, &position).await?
            else {
                continue;
            };
            let is_text = record.kind().is_printable() && !record.is_compressed();
            let text: Option<String> = is_text.then(|| {
                String::from_utf8_lossy(record.payload()).chars().take(MAX_PREVIEW_CHARS).collect()
            });
            records.push(json!({
                "id": record.id().to_string(),
                "author": record.author().to_string(),
                "since": received_ms / 1000,
                "bytes": record.payload().len(),
                "text": text,
            }));
        }
        Ok(json_response(StatusCode::OK, &json!({ "records": records })))
    }

    /// Handles `POST unapproved/{key}/approve`, which makes a record public.
    pub(crate) async fn approve(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.moderate(
            ModerationTarget::from_request(ctx)?,
            ModerationAction::Approved,
            Audience::ByKind,
        )
        .await
    }

    /// Handles `POST unapproved/{key}/decline`, with which an operator refuses to make a reply
    /// public. Only its author and the users that it notifies can read it.
    pub(crate) async fn decline(&self, ctx: &mut RequestContext) -> Result<HttpResponse, Problem> {
        self.moderate(
            ModerationTarget::from_request(ctx)?,
            ModerationAction::Declined,
            Audience::Participants,
        )
        .await
    }

    /// Periodically updates the metric that counts the records awaiting a moderator's approval.
    pub(crate) async fn run_unapproved_gauge(self: Arc<Self>) {
        loop {
            if let Ok(pending) = self.scan_unapproved().await {
                gauge!(UNAPPROVED_RECORDS).set(pending.len() as f64);
            }
            tokio::time::sleep(METRICS_INTERVAL).await;
        }
    }

    /// Returns the newest records awaiting approval. Hidden records are skipped, so hiding a
    /// spammer clears the spam from the queue.
    async fn scan_unapproved(&self) -> Result<Vec<(EntityId, RecordPosition)>, MosaicError> {
        let (mut pending, mut range) =
            (Vec::new(), [RowRange::with_prefix(UNAPPROVED_PREFIX, PAGE_SIZE)]);
        for _ in 0..MAX_SCANNED_PAGES {
            let page = self.records.scan_indexes(AUTHOR, &range).await?;
            pending.extend(page.iter().take(PAGE_SIZE).filter_map(|(key, entity)| {
                let (position, author) =
                    (RecordPosition::from_key(key)?, entity.key.as_str().parse().ok()?);
                (!self.blocklist.blocks_record_id(&author, position.id()))
                    .then(|| (entity.clone(), position))
            }));
            match page.get(PAGE_SIZE - 1) {
                Some((last, _)) if pending.len() < PAGE_SIZE => {
                    range[0].from = [&last[..], &[0]].concat().into()
                }
                _ => break,
            }
        }
        pending.truncate(PAGE_SIZE);
        Ok(pending)
    }

    async fn moderate(
        &self,
        target: ModerationTarget,
        action: ModerationAction,
        audience: Audience,
    ) -> Result<HttpResponse, Problem> {
        let not_found = || {
            Problem::from(codes::NOT_FOUND).detail("No record with this id is awaiting approval.")
        };
        let ModerationTarget::Record(id) = target else { return Err(not_found()) };
        let (entity, position) =
            self.records.resolve_reference(&id).await?.pop().ok_or_else(not_found)?;
        let stored = self.records.load_record(&entity, &position).await?.ok_or_else(not_found)?;
        if stored.audience != audience {
            if stored.audience == Audience::ByKind {
                return Err(not_found());
            }
            // Add the moderator's decision to the moderation log before changing who can read the
            // record, so that no decision takes effect without a log entry.
            self.blocklist.record_moderation(action, &target, "").await?;
            self.records.set_audience(&stored.record, audience).await?;
        }
        Ok(json_response(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}
