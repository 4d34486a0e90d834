//! Answers of strangers that wait for a moderator ([`Inbox::Moderated`](crate::Inbox::Moderated)).

use std::{sync::Arc, time::Duration};

use heliograph_contracts::entities::{EntityId, Rows, Want};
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
        rules,
        store::{Failed, Found},
    },
};

/// Records that are shown at once, and counted.
const PAGE: usize = 100;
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

    async fn unapproved(&self) -> Result<Vec<(EntityId, Place)>, Failed> {
        let all = self.indexed(AUTHOR, &[Want::prefixed(UNAPPROVED, PAGE)]).await?.into_iter();
        Ok(all
            .filter_map(|(key, holder)| Some((holder, Place::within(&key)?)))
            .take(PAGE)
            .collect())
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
        let before = self.look_up(&holder, &place).await?.ok_or_else(none)?.audience;
        if before == Audience::Unapproved {
            // First, so that nothing is done that the log does not say.
            self.note(action, &name, "").await?;
            let decide = |rows: &mut Rows<'_>| rules::moderate(rows, &place, audience);
            self.entities.ensure(&holder, self.deadline(), decide).await?;
        } else if before != audience {
            return Err(none());
        }
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}
