//! The list of what is hidden, with the reason, and the log of what moderators did. Both change together.
//!
//! ```text
//! h  name, as it is printed        Why
//! l  number (8), turned over       Logged: the last one first
//! ```

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

/// The list.
pub(crate) const MODERATION: EntityKind = EntityKind(34);
/// What it has room for; all of it is read at once.
const MAX_BLOCKLIST_ENTRIES: usize = 5_000;
/// Entries of the log; the oldest go. Years of a busy moderator.
const MAX_LOG_ENTRIES: u64 = 1_000_000;

/// Where it is.
pub(crate) fn moderation_entity() -> EntityId {
    EntityId::new(MODERATION, "all").expect("a word is a key")
}

/// Why something is hidden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlocklistRow {
    pub(super) reason: String,
    /// Since when, in milliseconds since the Unix epoch.
    pub(super) since_ms: u64,
    /// Whether it was removed as well.
    pub(super) is_removed: bool,
}
impl Row for BlocklistRow {}

/// What a moderator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ModerationAction {
    Hidden,
    Removed,
    Shown,
    Approved,
    Declined,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogEntryRow {
    /// Counts them, from 1.
    pub(super) number: u64,
    /// In seconds since the Unix epoch.
    pub(super) time: u64,
    pub(super) action: ModerationAction,
    pub(super) key: String,
    pub(super) reason: String,
}
impl Row for LogEntryRow {}

/// Notes what a moderator does; answers whether there was room.
pub(super) fn apply_action(
    txn: &mut Transaction<'_>,
    action: ModerationAction,
    target: &str,
    reason: &str,
) -> Result<bool, TxnError> {
    let (key, now) = (format!("h{target}"), txn.wall_clock()?);
    match action {
        ModerationAction::Hidden | ModerationAction::Removed => {
            let existing = txn.get::<BlocklistRow>(&key)?;
            if existing.is_none() && load_blocklist(txn)?.len() >= MAX_BLOCKLIST_ENTRIES {
                return Ok(false);
            }
            let since_ms = existing.as_ref().map_or(now, |existing| existing.since_ms);
            // What is gone is not there again.
            let is_removed = action == ModerationAction::Removed
                || existing.is_some_and(|existing| existing.is_removed);
            txn.put(key, &BlocklistRow { reason: reason.to_owned(), since_ms, is_removed });
        }
        ModerationAction::Shown => txn.delete(key),
        ModerationAction::Approved | ModerationAction::Declined => {}
    }
    let number = load_log(txn, u64::MAX, 1)?.pop().map_or(1, |last| last.number + 1);
    let (key, reason) = (target.to_owned(), reason.to_owned());
    txn.put(log_key(number), &LogEntryRow { number, time: now / 1000, action, key, reason });
    if number > MAX_LOG_ENTRIES {
        txn.delete(log_key(number - MAX_LOG_ENTRIES));
    }
    Ok(true)
}

/// All that is hidden.
pub(super) fn load_blocklist(
    txn: &mut Transaction<'_>,
) -> Result<Vec<(String, BlocklistRow)>, TxnError> {
    let entries = txn.scan::<BlocklistRow>("h", "i", usize::MAX)?.into_iter();
    Ok(entries.map(|(key, row)| (String::from_utf8_lossy(&key[1..]).into_owned(), row)).collect())
}

/// The last so many entries before the one of this number, the last first.
pub(super) fn load_log(
    txn: &mut Transaction<'_>,
    before: u64,
    limit: usize,
) -> Result<Vec<LogEntryRow>, TxnError> {
    let entries = txn.scan::<LogEntryRow>(log_key(before.saturating_sub(1)), "m", limit)?;
    Ok(entries.into_iter().map(|(_, entry)| entry).collect())
}

fn log_key(number: u64) -> Vec<u8> {
    [b"l", &(!number).to_be_bytes()[..]].concat()
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::entities::TestEntity;

    use super::*;

    #[test]
    fn blocklist_and_log_record_time_and_reason() {
        let mut entity = TestEntity::new(moderation_entity());
        let mut hide = |reason: &str, action| {
            entity.transact(|txn| apply_action(txn, action, "x", reason)).unwrap();
            entity.now_ms += 1000;
            entity.transact(load_blocklist).unwrap().0
        };
        let first = hide("spam", ModerationAction::Removed);
        let second = hide("a court's order", ModerationAction::Hidden);
        let [(_, before)] = &first[..] else { panic!("{first:?}") };
        let [(target, row)] = &second[..] else { panic!("{second:?}") };
        assert_eq!((&target[..], &row.reason[..]), ("x", "a court's order"));
        assert_eq!((row.since_ms, row.is_removed), (before.since_ms, true));
        assert_eq!(hide("", ModerationAction::Shown), []);
        let mut reasons = |before| -> Vec<_> {
            let (entries, _) = entity.transact(|txn| load_log(txn, before, 2)).unwrap();
            entries.into_iter().map(|entry| entry.reason).collect()
        };
        assert_eq!(reasons(u64::MAX), ["", "a court's order"], "the log forgets nothing");
        assert_eq!(reasons(2), ["spam"]);
    }
}
