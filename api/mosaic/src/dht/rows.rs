//! What is told in the DHT, and when next.
//!
//! ```text
//! (nothing)                        how many there are: Count
//! b  about (1)  key (32)           a text: Told
//! d  about (1)  time (8)  key (32) it is due then: Due
//! ```

use std::time::Duration;

use heliograph_contracts::entities::{EntityId, EntityKind, Row, Rows, Stop};
use heliograph_mosaic_wire::{About, Bootstrap, PublicKey};
use serde::{Deserialize, Serialize};

/// All of it.
pub(crate) const TOLD: EntityKind = EntityKind(37);
/// What stands in the DHT is forgotten after two hours.
const INTERVAL: Duration = Duration::from_secs(60 * 60);
/// After which it is told again where that failed.
const AGAIN: Duration = Duration::from_secs(5 * 60);
/// How long a user's is told after they asked for it.
const ASKED: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// What there is room for: no more than one node tells in an hour.
const TOLD_MAX: u64 = 10_000;

/// What texts are about, in the order in which they are told.
const ALL: [About; 2] = [About::Server, About::User];

/// Where it is.
pub(crate) fn list() -> EntityId {
    EntityId::new(TOLD, "all").expect("a word is a key")
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Count(u64);
impl Row for Count {}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Due(bool);
impl Row for Due {}

#[derive(Clone, Serialize, Deserialize)]
struct Told {
    number: i64,
    text: String,
    #[serde(with = "serde_bytes")]
    signature: [u8; 64],
    /// When it is due, …
    due_ms: u64,
    /// … and when its owner asked for it last: milliseconds since the Unix epoch.
    asked_ms: u64,
}
impl Row for Told {}

/// The cluster's own comes before those of users.
fn letter(about: About) -> u8 {
    u8::from(about == About::User)
}

fn name(about: About, key: &PublicKey) -> Vec<u8> {
    [&[letter(about)], &key.0[..]].concat()
}

fn row(name: &[u8]) -> Vec<u8> {
    [b"b", name].concat()
}

fn due(about: About, at_ms: u64, key: &[u8]) -> Vec<u8> {
    [&[b'd', letter(about)], &at_ms.to_be_bytes()[..], key].concat()
}

fn after(now_ms: u64, time: Duration) -> u64 {
    now_ms.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

/// What is told of somebody.
pub(super) fn told(
    rows: &mut Rows<'_>,
    about: About,
    key: PublicKey,
) -> Result<Option<Bootstrap>, Stop> {
    let told = rows.get::<Told>(row(&name(about, &key)))?;
    let bootstrap =
        |Told { number, text, signature, .. }| Bootstrap { about, key, number, text, signature };
    Ok(told.map(bootstrap))
}

/// What becomes of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Kept {
    /// It is told from now on.
    Told,
    /// A newer one is.
    Older,
    /// There is no room.
    Full,
}

/// Has something be told from now on.
pub(super) fn keep(rows: &mut Rows<'_>, bootstrap: &Bootstrap) -> Result<Kept, Stop> {
    let Bootstrap { about, key, number, text, signature } = bootstrap;
    let (name, now) = (name(*about, key), rows.now()?);
    let known = rows.get::<Told>(row(&name))?;
    if known.as_ref().is_some_and(|known| known.number > *number) {
        return Ok(Kept::Older);
    }
    match &known {
        Some(known) => rows.delete(due(*about, known.due_ms, &key.0)),
        None => {
            let Count(count) = rows.get("")?.unwrap_or_default();
            if count >= TOLD_MAX {
                return Ok(Kept::Full);
            }
            rows.put("", &Count(count + 1));
        }
    }
    // Whoever asks again and again for the same is not told more often.
    let is_same = known.as_ref().is_some_and(|known| known.number == *number);
    let due_ms = known.filter(|_| is_same).map_or(now, |known| known.due_ms);
    let (text, signature) = (text.clone(), *signature);
    rows.put(due(*about, due_ms, &key.0), &Due(true));
    rows.put(row(&name), &Told { number: *number, text, signature, due_ms, asked_ms: now });
    Ok(Kept::Told)
}

/// Returns the index entries that are due, including those from before the date was reset.
fn find_due(
    rows: &mut Rows<'_>,
    about: About,
    now: u64,
    limit: usize,
) -> Result<Vec<(bytes::Bytes, Due)>, Stop> {
    let mut found = rows.scan(due(about, 0, &[]), due(about, now, &[0xff]), limit)?;
    let implausible = due(about, after(now, 2 * INTERVAL), &[]);
    found.extend(rows.scan(implausible, due(about, u64::MAX, &[]), limit)?);
    Ok(found)
}

/// Whether something is to be told now.
pub(super) fn is_due(rows: &mut Rows<'_>) -> Result<bool, Stop> {
    let now = rows.now()?;
    for about in ALL {
        if !find_due(rows, about, now, 1)?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whose text is to be told now, at most so many: whoever takes them tells them, and nobody else for an hour.
pub(super) fn take_due(rows: &mut Rows<'_>, most: usize) -> Result<Vec<(About, [u8; 32])>, Stop> {
    let now = rows.now()?;
    let mut taken = Vec::new();
    for about in ALL {
        let some = find_due(rows, about, now, most)?;
        for (name, _) in some.into_iter().take(most - taken.len()) {
            let key = PublicKey(*name.last_chunk().ok_or(Stop::Malformed)?);
            rows.delete(name);
            let Some(told) = rows.get::<Told>(row(&self::name(about, &key)))? else { continue };
            if about == About::User && after(told.asked_ms, ASKED) < now {
                forget(rows, about, &key, None)?;
                continue;
            }
            taken.push((about, key.0));
            put_off(rows, about, &key, told, after(now, INTERVAL));
        }
    }
    Ok(taken)
}

fn put_off(rows: &mut Rows<'_>, about: About, key: &PublicKey, told: Told, due_ms: u64) {
    rows.put(due(about, due_ms, &key.0), &Due(true));
    rows.put(row(&name(about, key)), &Told { due_ms, ..told });
}

/// It could not be told: somebody tries again soon.
pub(super) fn again(rows: &mut Rows<'_>, about: About, key: &PublicKey) -> Result<(), Stop> {
    let now = rows.now()?;
    if let Some(told) = rows.get::<Told>(row(&name(about, key)))? {
        rows.delete(due(about, told.due_ms, &key.0));
        put_off(rows, about, key, told, after(now, AGAIN));
    }
    Ok(())
}

/// Nothing is told of somebody any more; where a number is given, not that text.
pub(super) fn forget(
    rows: &mut Rows<'_>,
    about: About,
    key: &PublicKey,
    number: Option<i64>,
) -> Result<(), Stop> {
    let row = row(&name(about, key));
    let told = rows.get::<Told>(&row)?;
    if let Some(told) = told.filter(|told| number.is_none_or(|number| number == told.number)) {
        rows.delete(due(about, told.due_ms, &key.0));
        rows.delete(row);
        let Count(count) = rows.get("")?.unwrap_or_default();
        rows.put("", &Count(count.saturating_sub(1)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::slice;

    use heliograph_contracts::entities::OnMap;
    use heliograph_mosaic_wire::SecretKey;

    use super::*;

    #[test]
    fn what_is_told_is_told_each_hour_until_nobody_asks_for_it() {
        const HOUR: u64 = 60 * 60 * 1000;
        let mut map = OnMap::new(list());
        let key = SecretKey::new(&[1; 32]);
        let text = |about, number, text: &str| Bootstrap::sign(&key, about, number, text.into());
        let (user, server) = (text(About::User, 2, "U"), text(About::Server, 1, "S"));
        let older = text(About::User, 1, "U older");
        for (text, expected) in [(&user, Kept::Told), (&server, Kept::Told), (&older, Kept::Older)]
        {
            assert_eq!(map.change(|rows| keep(rows, text)).unwrap().0, expected);
        }
        let due = |map: &mut OnMap| -> Vec<Bootstrap> {
            let due = map.change(|rows| take_due(rows, 9)).unwrap().0;
            let told =
                |(about, key)| map.change(|rows| told(rows, about, PublicKey(key))).unwrap().0;
            due.into_iter().filter_map(told).collect()
        };
        assert_eq!(due(&mut map), [server.clone(), user.clone()]);
        assert_eq!(due(&mut map), [], "one node tells it");
        map.change(|rows| again(rows, user.about, &user.key)).unwrap();
        map.now_ms += HOUR / 2;
        assert_eq!(due(&mut map), slice::from_ref(&user), "that had failed");
        map.now_ms += HOUR;
        assert_eq!(due(&mut map), [server.clone(), user]);
        map.now_ms += 100 * 24 * HOUR;
        assert_eq!(due(&mut map), slice::from_ref(&server));
        map.now_ms += HOUR + 1;
        assert!(map.change(is_due).unwrap().0);
        let mut forget = |number| {
            map.change(|rows| forget(rows, server.about, &server.key, number)).unwrap();
            map.change(is_due).unwrap().0
        };
        assert!(forget(Some(server.number - 1)), "a newer one is told");
        assert!(!forget(Some(server.number)));
    }

    #[test]
    fn publishing_resumes_after_a_future_date_is_reset() {
        let mut map = OnMap::new(list());
        let text = Bootstrap::sign(&SecretKey::new(&[1; 32]), About::Server, 1, "S".into());
        map.change(|rows| keep(rows, &text)).unwrap();
        let due = |map: &mut OnMap| map.change(|rows| take_due(rows, 9)).unwrap().0.len();
        assert_eq!([due(&mut map), due(&mut map)], [1, 0]);
        map.offsets.confirmed_ms = -86_400_000;
        assert_eq!([due(&mut map), due(&mut map)], [1, 0]);
    }
}
