//! Local secondary indexes: how entities of a kind are found by something else than their key.
//!
//! Each shard has one index for each kind. A change writes to that of its own shard ([`Rows::index`],
//! [`Rows::announce`]), in the same command as its rows and without reading it: changes of different entities never
//! meet there. Whoever looks for something asks all ([`super::Entities::indexes`]) and merges. An index is read and
//! watched as an entity is, with the functions here, and has these rows:
//!
//! ```text
//! (nothing)        the number of the next news: i64
//! e  key           Entry
//! n  number (8)    News
//! ```

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{EntityId, EntityKind, Row, Rows, Stop, Want, encode};
use crate::model::EntityKey;

/// The kind of indexes; no domain has it.
pub const INDEX: EntityKind = EntityKind(0);
/// The row that says which number the next news has.
pub const NEXT: &[u8] = b"";
/// News that an index keeps: 15 MB, and a minute of the busiest shard.
pub const NEWS_MAX: u64 = 100_000;

/// What a change does to the index of its entity's kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Indexing {
    /// Keys by which the entity is found from now on, or for `false` no more; the later one counts.
    pub keys: Vec<(Bytes, bool)>,
    /// What those are told who follow the index.
    pub news: Option<Bytes>,
    /// What they are told behind that: [`Feature::SeveralNews`](crate::Feature::SeveralNews).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_news: Vec<Bytes>,
}

/// What is found under a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The number of the first news that came with it, or next after it.
    pub number: u64,
    /// The entity.
    pub of: EntityKey,
}
impl Row for Entry {}

/// What an entity announced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct News {
    /// Counts them in their index, from 0 and without gaps.
    pub number: u64,
    /// The entity.
    pub of: EntityKey,
    /// What it said.
    pub said: Bytes,
}
impl Row for News {}

impl Indexing {
    /// Whether it does nothing.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.said().next().is_none()
    }

    /// All its news, in their order.
    pub fn said(&self) -> impl Iterator<Item = &Bytes> {
        self.news.iter().chain(&self.more_news)
    }

    /// The rows that it puts and deletes in an index whose row [`NEXT`] says `number`. Replicas run this: what it
    /// answers is a format.
    pub fn rows(&self, of: &EntityKey, number: u64) -> Vec<(Bytes, Option<Bytes>)> {
        let entry = encode(&Entry { number, of: of.clone() });
        let keys = self.keys.iter();
        let mut rows: Vec<_> =
            keys.map(|(key, is_there)| (entry_key(key), is_there.then(|| entry.clone()))).collect();
        let mut next = number;
        for (number, said) in (number..).zip(self.said().cloned()) {
            rows.push((news_key(number), Some(encode(&News { number, of: of.clone(), said }))));
            rows.extend(number.checked_sub(NEWS_MAX).map(|oldest| (news_key(oldest), None)));
            next = number + 1;
        }
        if next > number {
            rows.push((Bytes::from_static(NEXT), Some(encode(&next.cast_signed()))));
        }
        rows
    }
}

/// The index of a kind in a shard.
pub fn of(kind: EntityKind, shard: u16) -> EntityId {
    EntityId::new(INDEX, &format!("{}/{shard}", kind.0)).expect("two numbers are a key")
}

/// Whose shard's index that is; `None` where it is none.
pub fn shard(index: &EntityId) -> Option<u16> {
    let key = (index.kind == INDEX).then(|| index.key.as_str())?;
    key.split_once('/')?.1.parse().ok()
}

/// The entries in these ranges of keys, range by range and ascending in each.
///
/// # Errors
/// See [`Stop`].
pub fn entries(rows: &mut Rows<'_>, ranges: &[Want]) -> Result<Vec<(Bytes, Entry)>, Stop> {
    let within =
        |want: &Want| Want { from: entry_key(&want.from), to: entry_key(&want.to), ..*want };
    let found = rows.scan_each::<Entry>(&ranges.iter().map(within).collect::<Vec<_>>())?;
    Ok(found.into_iter().map(|(key, entry)| (key.slice(1..), entry)).collect())
}

/// The number that the next news has.
///
/// # Errors
/// See [`Stop`].
pub fn next(rows: &mut Rows<'_>) -> Result<u64, Stop> {
    Ok(rows.get::<i64>(NEXT)?.unwrap_or_default().cast_unsigned())
}

/// At most so many news from number `from` on; `None` where that one is no more among the last [`NEWS_MAX`].
///
/// # Errors
/// See [`Stop`].
pub fn news(rows: &mut Rows<'_>, from: u64, most: usize) -> Result<Option<Vec<News>>, Stop> {
    let found = rows.scan::<News>(news_key(from), news_key(u64::MAX), most)?;
    let is_whole = found.iter().zip(from..).all(|((_, news), number)| news.number == number);
    Ok(is_whole.then(|| found.into_iter().map(|(_, news)| news).collect()))
}

fn entry_key(key: &[u8]) -> Bytes {
    [b"e", key].concat().into()
}

fn news_key(number: u64) -> Bytes {
    [b"n", &number.to_be_bytes()[..]].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entities::{Change, OnMap};

    #[test]
    fn who_is_too_far_behind_is_told_so_and_misses_nothing_in_silence() {
        let mut index = OnMap::new(of(EntityKind(7), 3));
        let told = Indexing { news: Some("said".into()), ..Indexing::default() };
        let mut first_after = |number| {
            let rows = told.rows(&EntityKey::new("x").unwrap(), number);
            assert!(index.apply(&Change { rows, ..Change::default() }));
            index.change(|rows| news(rows, 0, 1)).unwrap().0.map(|news| news[0].number)
        };
        assert_eq!(first_after(0), Some(0));
        assert_eq!(first_after(NEWS_MAX - 1), Some(0));
        assert_eq!(first_after(NEWS_MAX), None);
    }

    #[test]
    fn several_news_of_one_change_get_a_number_each_once_all_nodes_read_them() {
        let mut entity = OnMap::new(EntityId::new(EntityKind(7), "x").unwrap());
        let announce = |rows: &mut Rows<'_>| -> Result<(), Stop> {
            ["one", "two", "three"].into_iter().for_each(|news| rows.announce(news));
            Ok(())
        };
        let ((), change) = entity.change(announce).unwrap();
        let mut index = OnMap::new(of(EntityKind(7), 3));
        let rows = change.index.rows(&EntityKey::new("x").unwrap(), 5);
        assert!(index.apply(&Change { rows, ..Change::default() }));
        let found = index.change(|rows| news(rows, 5, 9)).unwrap().0.unwrap();
        assert!(found.iter().map(|news| &news.said).eq(["one", "two", "three"].iter()));
        assert_eq!(index.change(next).unwrap().0, 8);

        entity.features = !crate::Feature::SeveralNews.bit();
        let too_early = std::panic::AssertUnwindSafe(|| entity.change(announce));
        assert!(std::panic::catch_unwind(too_early).is_err());
    }

    #[test]
    fn no_key_passes_for_an_index() {
        assert_eq!(shard(&of(EntityKind(7), 3)), Some(3));
        assert_eq!(shard(&EntityId::new(EntityKind(7), "7/3").unwrap()), None);
    }
}
