//! Whose server this is, and what it is to them. No message names a role: who may read a record decides.

use std::collections::BTreeSet;

use heliograph_contracts::entities::{EntityId, EntityKind, Row, Rows, Stop, Want};
use heliograph_mosaic_wire::{Kind, PublicKey, Readers, Record, Role, Tag};
use heliograph_server::{Answer, Call, FieldError, Problem, Rate, Source, answer_json};
use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use crate::{
    config::{Inbox, Users},
    desk::Desk,
    records::{
        rows::Audience,
        store::{Failed, ROW_BYTES_MAX},
    },
};

/// Whom operators have added.
pub(crate) const USERS: EntityKind = EntityKind(36);
/// What strangers at one source may say of their keys: ten at once, and then one each ten minutes.
const SCHEDULES: Rate = Rate { per_second: 1, burst: 10 * SCHEDULE_COST };
const SCHEDULE_COST: u32 = 10 * 60;
/// Users that are listed at once.
const PAGE: usize = 1000;

/// Since when a user is one, and until when, in milliseconds since the Unix epoch; under the user's key.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Term {
    since_ms: u64,
    /// For good, without.
    until_ms: Option<u64>,
}
impl Row for Term {}

fn list() -> EntityId {
    EntityId::new(USERS, "all").expect("a word is a key")
}

/// Whose server this has to be for a record to be kept: one of them is enough.
fn concerned(roles: &BTreeSet<Role>, record: &Record) -> Vec<PublicKey> {
    let has = |role| roles.contains(&role);
    let (is_authors, is_others) = match record.kind().readers() {
        Some(Readers::Everybody) => (has(Role::Outbox), has(Role::Inbox)),
        Some(Readers::Notified) => (false, has(Role::Encryption)),
        Some(Readers::Author) => (has(Role::Outbox), false),
        None => (false, false),
    };
    let author = is_authors.then(|| record.author());
    let notified = record.tags().filter_map(Tag::notified).filter(|_| is_others);
    author.into_iter().chain(notified).collect()
}

impl Desk {
    /// For whom the server keeps a record; `None` where it is not for it to keep.
    pub(crate) async fn audience(
        &self,
        source: &Source,
        record: &Record,
    ) -> Result<Option<Audience>, Failed> {
        if self.serves(&concerned(&self.roles, record)).await? {
            let withheld = match self.inbox {
                Inbox::Moderated if record.is_for(None) => Audience::Unapproved,
                Inbox::Private if record.is_for(None) => Audience::Concerned,
                _ => return Ok(Some(Audience::OfKind)),
            };
            // What is in an outbox everybody gets.
            let is_own =
                self.roles.contains(&Role::Outbox) && self.serves(&[record.author()]).await?;
            return Ok(Some(if is_own { Audience::OfKind } else { withheld }));
        }
        // Else whoever answers a user with a key of their own could not be told from a forger.
        let is_schedule = record.kind() == Kind::KEY_SCHEDULE
            && record.bytes().len() <= ROW_BYTES_MAX
            && record.tags().all(|tag| tag.listed().is_some());
        Ok((is_schedule && self.may_submit_schedule(source)).then_some(Audience::OfKind))
    }

    /// Takes one from the address's allowance of key schedules that would otherwise be rejected.
    pub(crate) fn may_submit_schedule(&self, source: &Source) -> bool {
        self.schedules.take_some(source, SCHEDULE_COST, SCHEDULES, Instant::now()).check().is_ok()
    }

    /// Whether one of them is a user of this server.
    pub(crate) async fn serves(&self, users: &[PublicKey]) -> Result<bool, Failed> {
        if self.users == Users::Everybody || users.is_empty() {
            return Ok(!users.is_empty());
        }
        self.is_added(users).await
    }

    /// Returns whether the operator has added one of these users, and that user's term is running.
    pub(crate) async fn is_added(&self, users: &[PublicKey]) -> Result<bool, Failed> {
        let is_one = |rows: &mut Rows<'_>| -> Result<bool, Stop> {
            let keys: Vec<_> = users.iter().map(|user| Want::one(user.0)).collect();
            let (terms, now) = (rows.scan_each::<Term>(&keys)?, rows.now()?);
            Ok(terms.iter().any(|(_, term)| term.until_ms.is_none_or(|until| now < until)))
        };
        Ok(self.entities.read(&list(), self.deadline(), is_one).await?)
    }

    /// `GET users`: whom operators have added, some at a time.
    pub(crate) async fn list_users(&self, call: &mut Call) -> Result<Answer, Problem> {
        let after = call.field("after").map(|after| user(Some(&after))).transpose()?;
        // Right behind it.
        let from = after.map_or_else(Vec::new, |PublicKey(key)| [&key[..], &[0]].concat());
        let page = |rows: &mut Rows<'_>| rows.scan::<Term>(&from, [0xff; 33], PAGE);
        let page = self.entities.read(&list(), self.deadline(), page).await?;
        let key = |key: &[u8]| key.try_into().map(|key| PublicKey(key).to_string()).ok();
        let next = page.get(PAGE - 1).and_then(|(last, _)| key(last));
        let one = |(name, term): &(bytes::Bytes, Term)| {
            let until = term.until_ms.map(|until| until / 1000);
            json!({ "key": key(name), "since": term.since_ms / 1000, "until": until })
        };
        let users: Vec<_> = page.iter().map(one).collect();
        let answer = json!({ "serves": self.users, "users": users, "next": next });
        Ok(answer_json(StatusCode::OK, &answer))
    }

    /// `PUT users/{key}?until=SECONDS`: the server is theirs from now on, for good or as long as their plan goes.
    pub(crate) async fn add_user(&self, call: &mut Call) -> Result<Answer, Problem> {
        let user = user(call.parameter("key"))?;
        let wrong = || {
            let detail = "must be seconds since 1970".into();
            vec![FieldError { field: "until", code: "invalid", detail }]
        };
        let until = call.field("until").map(|until| until.parse::<u64>().ok()?.checked_mul(1000));
        let until_ms = until.map(|until| until.ok_or_else(wrong)).transpose()?;
        let add = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            let since_ms =
                rows.get::<Term>(user.0)?.map_or(rows.wall_clock()?, |known| known.since_ms);
            rows.put(user.0, &Term { since_ms, until_ms });
            Ok(())
        };
        self.entities.change(&list(), self.entities.once(), self.deadline(), add).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }

    /// `DELETE users/{key}`: nothing more is taken of them or for them; what is there stays.
    pub(crate) async fn remove_user(&self, call: &mut Call) -> Result<Answer, Problem> {
        let user = user(call.parameter("key"))?;
        let remove = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            rows.delete(user.0);
            Ok(())
        };
        self.entities.change(&list(), self.entities.once(), self.deadline(), remove).await?;
        Ok(answer_json(StatusCode::OK, &json!({ "outcome": "done" })))
    }
}

fn user(text: Option<&str>) -> Result<PublicKey, Problem> {
    let wrong = || {
        let detail = "must be a user (mopub0…)".into();
        vec![FieldError { field: "key", code: "invalid", detail }]
    };
    Ok(text.and_then(|text| text.parse().ok()).ok_or_else(wrong)?)
}

#[cfg(test)]
mod tests {
    use heliograph_mosaic_wire::{Draft, SecretKey, Timestamp};

    use super::*;

    #[test]
    fn who_may_read_a_record_says_whose_server_keeps_it() {
        let (author, reader) = (SecretKey::new(&[1; 32]), SecretKey::new(&[2; 32]).public());
        let tags = Tag::notify(&reader);
        let concerned = |roles: &[Role], kind| {
            let draft = Draft {
                kind: Kind(kind),
                nonce: [0; 8],
                author: author.public(),
                timestamp: Timestamp(1),
                is_from_author: false,
                tags: &tags,
                payload: &[],
            };
            let roles = roles.iter().copied().collect();
            concerned(&roles, &draft.sign(&author).unwrap())
        };
        let (own, private, letter, public) = (author.public(), 0b0000, 0b0100, 0b1100);
        let all = &Role::ALL;
        assert_eq!(concerned(all, public), [own, reader]);
        assert_eq!(concerned(all, letter), [reader], "a letter is the reader's business");
        assert_eq!(concerned(all, private), [own]);
        assert_eq!(concerned(&[Role::Outbox], public), [own]);
        assert_eq!(concerned(&[Role::Inbox], public), [reader]);
        for (role, kind) in [
            (Role::Outbox, letter),
            (Role::Inbox, letter),
            (Role::Inbox, private),
            (Role::Encryption, public),
            (Role::Encryption, private),
        ] {
            assert_eq!(concerned(&[role], kind), [], "{role:?} {kind:b}");
        }
    }
}
