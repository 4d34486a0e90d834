//! What operators ask for on the admin port.

use std::time::Duration;

use heliograph_contracts::entities::Rows;
use heliograph_server::{Answer, Call, FieldError, Problem, answer_json, codes};
use http::StatusCode;
use serde::Deserialize;
use serde_json::json;
use tokio::time::sleep;

use super::{
    name::Name,
    rows::{self, Action, list},
};
use crate::{
    desk::Desk,
    records::{rows::Place, rules},
};

/// After which all nodes have heard what is hidden, and are done with what they were taking.
const SPREAD: Duration = Duration::from_secs(3);
/// The longest reason.
const REASON_CHARS_MAX: usize = 200;
/// Entries of the log in one answer.
const PAGE: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Hide {
    reason: String,
    #[serde(default)]
    remove: bool,
}

impl Desk {
    /// `PUT hidden/{key}`: nobody gets it any more; with `remove` it is gone for good.
    pub(crate) async fn hide(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = Name::of(call)?;
        let Hide { reason, remove } = call.json("Send {\"reason\": \"spam\"}.").await?;
        if reason.is_empty() || reason.chars().count() > REASON_CHARS_MAX {
            let detail = format!("must have 1 to {REASON_CHARS_MAX} characters").into();
            return Err(vec![FieldError { field: "reason", code: "invalid", detail }].into());
        }
        self.note(Action::Hidden, &name, &reason).await?;
        if remove {
            // Until all nodes know it some still take what comes.
            sleep(SPREAD).await;
            self.remove(&name).await?;
            self.note(Action::Removed, &name, &reason).await?;
        }
        tracing::info!(is_removed = remove, "an operator has hidden something of Mosaic");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// Has the list and the log say what a moderator does.
    pub(crate) async fn note(
        &self,
        action: Action,
        name: &Name,
        reason: &str,
    ) -> Result<(), Problem> {
        let note = |rows: &mut Rows<'_>| rows::note(rows, action, &name.to_string(), reason);
        match self.entities.change(&list(), self.entities.once(), self.deadline(), note).await? {
            true => Ok(()),
            false => Err(codes::OVERLOADED.into()),
        }
    }

    /// `DELETE hidden/{key}`: what is still there can be had again.
    pub(crate) async fn show(&self, call: &mut Call) -> Result<Answer, Problem> {
        let name = Name::of(call)?;
        self.note(Action::Shown, &name, "").await?;
        tracing::info!("an operator shows something of Mosaic again");
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// `GET hidden`: what is hidden, since when and why.
    pub(crate) async fn list_hidden(&self, _: &mut Call) -> Result<Answer, Problem> {
        let all = self.entities.read(&list(), self.deadline(), rows::all).await?;
        let entry = |(name, why): &(String, rows::Why)| {
            json!({
                "key": name,
                "reason": why.reason,
                "since": why.since_ms / 1000,
                "removed": why.is_removed,
            })
        };
        let hidden: Vec<_> = all.iter().map(entry).collect();
        Ok(answer_json(StatusCode::OK, &json!({ "hidden": hidden })))
    }

    /// `GET log?before=NUMBER`: what moderators did, the last first.
    pub(crate) async fn list_log(&self, call: &mut Call) -> Result<Answer, Problem> {
        let before = call.field("before").map_or(Ok(u64::MAX), |before| before.parse());
        let before = before.map_err(|_| {
            let detail = "must be the number of an entry".into();
            vec![FieldError { field: "before", code: "invalid", detail }]
        })?;
        let page = |rows: &mut Rows<'_>| rows::log(rows, before, PAGE);
        let entries = self.entities.read(&list(), self.deadline(), page).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "entries": entries })))
    }

    async fn remove(&self, name: &Name) -> Result<(), Problem> {
        match name {
            Name::User(user) => {
                self.erase(user, Place::NEWEST).await?;
                self.erase_blobs(user).await?;
            }
            Name::Blob(hash) => self.remove_blob(hash).await?,
            Name::Record(id) => {
                self.take_away(id, None, rules::remove).await?;
            }
        }
        Ok(())
    }
}
