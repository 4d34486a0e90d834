//! The list of what is hidden, with the reason, and the log of what moderators did. Both change together.
//!
//! ```text
//! h  name, as it is printed        Why
//! l  number (8), turned over       Logged: the last one first
//! ```

use heliograph_contracts::entities::{EntityId, EntityKind, Row, Rows, Stop};
use serde::{Deserialize, Serialize};

/// The list.
pub(crate) const HIDDEN: EntityKind = EntityKind(34);
/// What it has room for; all of it is read at once.
const HIDDEN_MAX: usize = 5_000;
/// Entries of the log; the oldest go. Years of a busy moderator.
const LOGGED_MAX: u64 = 1_000_000;

/// Where it is.
pub(crate) fn list() -> EntityId {
    EntityId::new(HIDDEN, "all").expect("a word is a key")
}

/// Why something is hidden.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Why {
    pub(super) reason: String,
    /// Since when, in milliseconds since the Unix epoch.
    pub(super) since_ms: u64,
    /// Whether it was removed as well.
    pub(super) is_removed: bool,
}
impl Row for Why {}

/// What a moderator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Hidden,
    Removed,
    Shown,
    Approved,
    Declined,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Logged {
    /// Counts them, from 1.
    pub(super) number: u64,
    /// In seconds since the Unix epoch.
    pub(super) time: u64,
    pub(super) action: Action,
    pub(super) key: String,
    pub(super) reason: String,
}
impl Row for Logged {}

/// Notes what a moderator does; answers whether there was room.
pub(super) fn note(
    rows: &mut Rows<'_>,
    action: Action,
    name: &str,
    reason: &str,
) -> Result<bool, Stop> {
    let (key, now) = (format!("h{name}"), rows.wall_clock()?);
    match action {
        Action::Hidden | Action::Removed => {
            let known = rows.get::<Why>(&key)?;
            if known.is_none() && all(rows)?.len() >= HIDDEN_MAX {
                return Ok(false);
            }
            let since_ms = known.as_ref().map_or(now, |known| known.since_ms);
            // What is gone is not there again.
            let is_removed =
                action == Action::Removed || known.is_some_and(|known| known.is_removed);
            rows.put(key, &Why { reason: reason.to_owned(), since_ms, is_removed });
        }
        Action::Shown => rows.delete(key),
        Action::Approved | Action::Declined => {}
    }
    let number = log(rows, u64::MAX, 1)?.pop().map_or(1, |last| last.number + 1);
    let (key, reason) = (name.to_owned(), reason.to_owned());
    rows.put(logged(number), &Logged { number, time: now / 1000, action, key, reason });
    if number > LOGGED_MAX {
        rows.delete(logged(number - LOGGED_MAX));
    }
    Ok(true)
}

/// All that is hidden.
pub(super) fn all(rows: &mut Rows<'_>) -> Result<Vec<(String, Why)>, Stop> {
    let all = rows.scan::<Why>("h", "i", usize::MAX)?.into_iter();
    Ok(all.map(|(key, why)| (String::from_utf8_lossy(&key[1..]).into_owned(), why)).collect())
}

/// The last so many entries before the one of this number, the last first.
pub(super) fn log(rows: &mut Rows<'_>, before: u64, most: usize) -> Result<Vec<Logged>, Stop> {
    let found = rows.scan::<Logged>(logged(before.saturating_sub(1)), "m", most)?;
    Ok(found.into_iter().map(|(_, entry)| entry).collect())
}

fn logged(number: u64) -> Vec<u8> {
    [b"l", &(!number).to_be_bytes()[..]].concat()
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::entities::OnMap;

    use super::*;

    #[test]
    fn the_list_says_since_when_and_why() {
        let mut map = OnMap::new(list());
        let mut hide = |reason: &str, action| {
            map.change(|rows| note(rows, action, "x", reason)).unwrap();
            map.now_ms += 1000;
            map.change(all).unwrap().0
        };
        let first = hide("spam", Action::Removed);
        let again = hide("a court's order", Action::Hidden);
        let [(_, before)] = &first[..] else { panic!("{first:?}") };
        let [(name, why)] = &again[..] else { panic!("{again:?}") };
        assert_eq!((&name[..], &why.reason[..]), ("x", "a court's order"));
        assert_eq!((why.since_ms, why.is_removed), (before.since_ms, true));
        assert_eq!(hide("", Action::Shown), []);
        let mut reasons = |before| -> Vec<_> {
            let (log, _) = map.change(|rows| log(rows, before, 2)).unwrap();
            log.into_iter().map(|entry| entry.reason).collect()
        };
        assert_eq!(reasons(u64::MAX), ["", "a court's order"], "the log forgets nothing");
        assert_eq!(reasons(2), ["spam"]);
    }
}
