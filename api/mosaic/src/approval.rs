//! Answers of strangers that wait for a moderator ([`Inbox::Moderated`](crate::Inbox::Moderated)).

use std::{sync::Arc, time::Duration};

use heliograph_contracts::entities::{EntityId, Want};
use heliograph_server::{Answer, Call, Problem, answer_json, codes};
use http::StatusCode;
use metrics::gauge;
use serde_json::json;

use crate::{
    desk::Desk,
    hidden::{Action, Name},
    metrics::WAITING,
    records::{
        rows::{AUTHOR, Audience, Place, UNAPPROVED},
        store::{Failed, Found},
    },
};

/// Records that are shown at once, and counted.
const PAGE: usize = 100;
/// Pages that are looked through for them: seconds. Of more that is hidden some has to be removed.
const PAGES_MAX: usize = 1000;
/// What is shown of each: as much as the page would.
const LETTERS_MAX: usize = 2000;
/// Between two counts.
const COUNT_EVERY: Duration = Duration::from_secs(60);

impl Desk {
    /// `GET unapproved`: the newest of those that wait.
    pub(crate) async fn list_unapproved(&self, _: &mut Call) -> Result<Answer, Problem> {
        let mut records = Vec::new();
        for (holder, place) in self.unapproved().await? {
            let Some(Found { record, received_ms, .. }) = self.look_up(&holder, &place).await?
            else {
                continue;
            };
            let is_text = record.kind().is_printable() && !record.is_compressed();
            let text: Option<String> = is_text.then(|| {
                String::from_utf8_lossy(record.payload()).chars().take(LETTERS_MAX).collect()
            });
            records.push(json!({
                "id": record.id().to_string(),
                "author": record.author().to_string(),
                "since": received_ms / 1000,
                "bytes": record.payload().len(),
                "text": text,
            }));
        }
        Ok(answer_json(StatusCode::OK, &json!({ "records": records })))
    }

    /// `POST unapproved/{key}/approve`: everybody gets it.
    pub(crate) async fn approve(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.moderate(Name::of(call)?, Action::Approved, Audience::OfKind).await
    }

    /// `POST unapproved/{key}/decline`: it stays with those whom it concerns.
    pub(crate) async fn decline(&self, call: &mut Call) -> Result<Answer, Problem> {
        self.moderate(Name::of(call)?, Action::Declined, Audience::Concerned).await
    }

    /// Keeps the gauge of those that wait.
    pub(crate) async fn count_unapproved(self: Arc<Self>) {
        loop {
            if let Ok(waiting) = self.unapproved().await {
                gauge!(WAITING).set(waiting.len() as f64);
            }
            tokio::time::sleep(COUNT_EVERY).await;
        }
    }

    /// Without what is hidden: that is how a moderator gets rid of a spammer's.
    async fn unapproved(&self) -> Result<Vec<(EntityId, Place)>, Failed> {
        let (mut waiting, mut range) = (Vec::new(), [Want::prefixed(UNAPPROVED, PAGE)]);
        for _ in 0..PAGES_MAX {
            let page = self.indexed(AUTHOR, &range).await?;
            waiting.extend(page.iter().take(PAGE).filter_map(|(key, holder)| {
                let (place, author) = (Place::within(key)?, holder.key.as_str().parse().ok()?);
                (!self.hidden.has_record(&author, place.id())).then(|| (holder.clone(), place))
            }));
            match page.get(PAGE - 1) {
                Some((last, _)) if waiting.len() < PAGE => {
                    range[0].from = [&last[..], &[0]].concat().into()
                }
                _ => break,
            }
        }
        waiting.truncate(PAGE);
        Ok(waiting)
    }

    async fn moderate(
        &self,
        name: Name,
        action: Action,
        audience: Audience,
    ) -> Result<Answer, Problem> {
        let none = || Problem::from(codes::NOT_FOUND).detail("No such record waits for approval.");
        let Name::Record(id) = name else { return Err(none()) };
        let (holder, place) = self.find(&id).await?.pop().ok_or_else(none)?;
        let found = self.look_up(&holder, &place).await?.ok_or_else(none)?;
        if found.audience != audience {
            if found.audience == Audience::OfKind {
                return Err(none());
            }
            // First, so that nothing is done that the log does not say.
            self.note(action, &name, "").await?;
            self.give_to(&found.record, audience).await?;
        }
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}
