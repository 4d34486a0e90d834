//! An entity's rows as a domain's code sees them: plain and synchronous, over what is known of them.
//!
//! Code that reads what is not known yet ends early, by `?`; whoever runs it fetches that, and runs the
//! code again from the start. So it must do the same whenever it reads the same: nothing random but
//! [`Rows::fresh_id`], no clock but [`Rows::now`], and nothing that is felt outside.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
    time::Duration,
};

use bytes::Bytes;

use super::{
    Cause, Change, EntityId, Notice, Post, Row, Sum, Timer,
    index::Indexing,
    known::{Known, Want},
    row,
};
use crate::{
    Feature,
    model::{Blob, Uploaded},
};

/// Why a run of code cannot go on. Domains pass it on by `?`: their own errors have a variant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Stop {
    /// Rows have to be fetched; the code is run again. Nobody but the code itself ever sees this.
    #[error("rows have to be fetched first")]
    Unknown,
    /// A newer release wrote the row or message: this node has to be upgraded.
    #[error("only a newer release reads this: upgrade the node")]
    TooNew,
    /// A row or message would say what older nodes of the cluster do not read: see [`Row::LATER`].
    #[error("not all nodes read this yet: upgrade them")]
    TooEarly,
    /// The row or message is of another type than the code reads it as.
    #[error("a row is not of the type that it is read as")]
    Malformed,
}

/// See the module.
#[derive(Debug)]
pub struct Rows<'a> {
    entity: &'a EntityId,
    cause: Cause,
    known: &'a Known,
    features: u64,
    has_read: bool,
    written: BTreeMap<Bytes, Option<Bytes>>,
    blobs: BTreeMap<Bytes, Uploaded>,
    sums: Vec<Sum>,
    timers: BTreeMap<Bytes, Option<(u64, Bytes)>>,
    posts: Vec<Post>,
    index: Indexing,
    ids: u32,
    stopped: Option<Stop>,
    wants: Vec<Want>,
}

impl Rows<'_> {
    /// The entity whose rows they are.
    pub fn entity(&self) -> &EntityId {
        self.entity
    }

    /// The row at `key`.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn get<T: Row>(&mut self, key: impl AsRef<[u8]>) -> Result<Option<T>, Stop> {
        let value = self.value(key.as_ref());
        let value = value.and_then(|value| value.as_deref().map(row::decode).transpose());
        value.map_err(|stop| self.stop(stop))
    }

    /// At most `limit` rows with `from <= key < to`, ascending.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn scan<T: Row>(
        &mut self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, T)>, Stop> {
        let rows = self.values(from.as_ref(), to.as_ref(), limit)?;
        let read = rows.into_iter().map(|(key, value)| Ok((key, row::decode(&value)?)));
        read.collect::<Result<_, _>>().map_err(|stop| self.stop(stop))
    }

    /// The rows of several ranges, one range after the other: fetched together.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn scan_each<T: Row>(&mut self, ranges: &[Want]) -> Result<Vec<(Bytes, T)>, Stop> {
        self.prefetch(ranges.iter().cloned())?;
        let mut rows = Vec::new();
        for Want { from, to, most } in ranges {
            rows.extend(self.scan(from, to, usize::from(*most))?);
        }
        Ok(rows)
    }

    /// Says what is about to be read, so that the leader is asked once for all of it. Of use with
    /// [large](super::Entities::large) entities.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn prefetch(&mut self, wants: impl IntoIterator<Item = Want>) -> Result<(), Stop> {
        let lacking: Vec<_> = wants.into_iter().filter_map(|want| self.known.lacks(want)).collect();
        if lacking.is_empty() { Ok(()) } else { Err(self.miss(lacking)) }
    }

    /// Has the entity be found under `key` (254 bytes at most) in the [index](super::index) of its kind. No other
    /// entity may use the same key.
    pub fn index(&mut self, key: impl Into<Bytes>) {
        self.index.keys.push((key.into(), true));
    }

    /// Has it be found there no more.
    pub fn unindex(&mut self, key: impl Into<Bytes>) {
        self.index.keys.push((key.into(), false));
    }

    /// Tells those who follow the index: 254 bytes at most. Several things in one change need [`Feature::SeveralNews`].
    pub fn announce(&mut self, news: impl Into<Bytes>) {
        if self.index.news.is_none() {
            self.index.news = Some(news.into());
        } else if self.features & Feature::SeveralNews.bit() != 0 {
            self.index.more_news.push(news.into());
        } else {
            self.stop(Stop::TooEarly);
        }
    }

    /// Sets the row at `key`.
    pub fn put<T: Row>(&mut self, key: impl AsRef<[u8]>, value: &T) {
        let value = self.encode(value);
        self.write(key.as_ref(), Some(value));
    }

    /// Sets the row at `key` to what `row` makes of a blob, which is there as long as the row is: putting the
    /// row anew keeps it, putting it with another blob or deleting it lets it go.
    pub fn put_blob<T: Row>(
        &mut self,
        key: impl AsRef<[u8]>,
        uploaded: &Uploaded,
        row: impl FnOnce(Blob) -> T,
    ) {
        self.put(key.as_ref(), &row(uploaded.blob.clone()));
        self.blobs.insert(Bytes::copy_from_slice(key.as_ref()), uploaded.clone());
    }

    /// Deletes the row at `key`, and lets its blob go.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.blobs.remove(key.as_ref());
        self.write(key.as_ref(), None);
    }

    /// Adds to the `i64` at `key`, 0 where there is none: within `bounds`, or the whole change is not
    /// done. Needs no read, so that changes that do nothing else never have to be run again.
    pub fn add(&mut self, key: impl AsRef<[u8]>, by: i64, bounds: RangeInclusive<i64>) {
        let (min, max) = bounds.into_inner();
        self.sums.push(Sum { key: Bytes::copy_from_slice(key.as_ref()), by, min, max });
    }

    /// Returns the shard's confirmed date, in milliseconds since the Unix epoch.
    ///
    /// Use this date to decide whether something has expired: it does not follow a jump of the wall
    /// clock until the jump is confirmed. It goes back only when an operator resets a date that is
    /// in the future. [`time_until`](super::time_until) protects short deadlines from that.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn now(&mut self) -> Result<u64, Stop> {
        Ok(self.shard_time()?.saturating_add_signed(self.known.offsets.confirmed_ms))
    }

    /// Returns the nodes' wall clock time, in milliseconds since the Unix epoch.
    ///
    /// Use this date for timestamps that clients see. It follows every jump, so it must never
    /// decide whether data is deleted.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn wall_clock(&mut self) -> Result<u64, Stop> {
        Ok(self.now()?.saturating_add_signed(self.known.offsets.jump_ms))
    }

    /// Returns the later of [`Rows::now`] and [`Rows::wall_clock`].
    ///
    /// An end date that is counted from here does not arrive early, whichever of the two turns out
    /// to be correct.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn latest_date(&mut self) -> Result<u64, Stop> {
        Ok(self.now()?.max(self.wall_clock()?))
    }

    /// Returns shard time in milliseconds, which is the clock of timers.
    ///
    /// Shard time never goes back and never follows a large jump. It is not a date: do not show it
    /// to clients or compare it with the time of another shard.
    ///
    /// # Errors
    /// See [`Stop`].
    pub fn shard_time(&mut self) -> Result<u64, Stop> {
        self.known.now_ms.ok_or_else(|| self.miss(vec![Want::one([])]))
    }

    /// An id that nothing else has, the same in every run of this change. Not a secret.
    pub fn fresh_id(&mut self) -> [u8; 16] {
        self.ids += 1;
        self.cause.fresh_id(self.entity, self.ids)
    }

    /// Sends a message to an entity, whose domain receives it once. Messages from one entity to another
    /// arrive in order.
    pub fn post<T: Row>(&mut self, to: &EntityId, message: &T) {
        let message = self.encode(message);
        self.posts.push(Post::Entity(to.clone(), message));
    }

    /// Sends a message into a mailbox.
    pub fn send(&mut self, notice: Notice) {
        self.posts.push(Post::Mailbox(notice));
    }

    /// Sends a message to the entity itself, `after` so long. A timer of the same name is replaced.
    pub fn later<T: Row>(&mut self, name: impl AsRef<[u8]>, after: Duration, message: &T) {
        let after_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
        let set = Some((after_ms, self.encode(message)));
        self.timers.insert(Bytes::copy_from_slice(name.as_ref()), set);
    }

    /// Takes a timer back, if there is one of this name.
    pub fn never(&mut self, name: impl AsRef<[u8]>) {
        self.timers.insert(Bytes::copy_from_slice(name.as_ref()), None);
    }

    /// What cannot be said yet ends the run: nothing of it is done.
    fn encode<T: Row>(&mut self, value: &T) -> Bytes {
        row::encode_for(value, self.features).unwrap_or_else(|stop| {
            self.stop(stop);
            Bytes::new()
        })
    }

    fn write(&mut self, key: &[u8], value: Option<Bytes>) {
        self.sums.retain(|sum| sum.key != key);
        self.written.insert(Bytes::copy_from_slice(key), value);
    }

    fn value(&mut self, key: &[u8]) -> Result<Option<Bytes>, Stop> {
        self.stopped.map_or(Ok(()), Err)?;
        let value = match self.written.get(key) {
            Some(written) => written.clone(),
            None if self.known.known_to(key).is_some() => {
                self.has_read = true;
                self.known.get(key).cloned()
            }
            None => return Err(self.miss(vec![Want::one(key)])),
        };
        self.summed(key, value)
    }

    fn values(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Stop> {
        self.stopped.map_or(Ok(()), Err)?;
        if from >= to {
            return Ok(Vec::new());
        }
        let known_to = self.known.known_to(from).map_or(from, |known_to| to.min(&known_to[..]));
        let range = (Bound::Included(from), Bound::Excluded(known_to));
        let keys = self.known.range(from, known_to).map(|(key, _)| key);
        let written = (from < known_to).then(|| self.written.range::<[u8], _>(range));
        let keys = keys.chain(written.into_iter().flatten().map(|(key, _)| key));
        let added = self.sums.iter().map(|sum| &sum.key);
        let keys = keys.chain(added.filter(|key| from <= &key[..] && &key[..] < known_to));
        let keys: std::collections::BTreeSet<Bytes> = keys.cloned().collect();
        let mut rows = Vec::new();
        for key in keys {
            if rows.len() == limit {
                break;
            }
            if let Some(value) = self.value(&key)? {
                rows.push((key, value));
            }
        }
        self.has_read = true;
        if rows.len() < limit && known_to < to {
            // Of a small entity what lies behind is mostly read next.
            let most = if self.known.is_large { limit - rows.len() } else { usize::MAX };
            return Err(self.miss(vec![Want::range(known_to.to_vec(), to.to_vec(), most)]));
        }
        Ok(rows)
    }

    /// The value with what this run has added to it.
    fn summed(&mut self, key: &[u8], value: Option<Bytes>) -> Result<Option<Bytes>, Stop> {
        let mut added = self.sums.iter().filter(|sum| sum.key == key).peekable();
        if added.peek().is_none() {
            return Ok(value);
        }
        let before: i64 = value.as_deref().map_or(Ok(0), row::decode)?;
        let sum = added.fold(before, |sum, added| sum.saturating_add(added.by));
        Ok(Some(row::encode(&sum)))
    }

    fn miss(&mut self, wants: Vec<Want>) -> Stop {
        // Whoever knows nothing asks for all: most entities are small.
        let asks_for_all = self.known.now_ms.is_none() && !self.known.is_large;
        if self.stopped.is_none() {
            self.wants = if asks_for_all { vec![Want::all()] } else { wants };
        }
        self.stop(Stop::Unknown)
    }

    /// The first reason stays, whatever the code makes of it.
    fn stop(&mut self, stop: Stop) -> Stop {
        *self.stopped.get_or_insert(stop)
    }

    fn into_change(self) -> Change {
        Change {
            read: self.has_read.then(|| self.known.version()),
            rows: self.written.into_iter().collect(),
            blobs: self.blobs.into_iter().collect(),
            sums: self.sums,
            timers: self.timers.into_iter().map(|(name, set)| Timer { name, set }).collect(),
            posts: self.posts,
            index: self.index,
        }
    }
}

/// What a run of code came to.
pub(super) enum Ran<T, E> {
    /// It needs these rows.
    Wants(Vec<Want>),
    /// It cannot be run here.
    Stopped(Stop),
    /// It wants this done.
    Done(T, Change),
    /// It refuses, having read this version, or nothing.
    Refused(E, Option<u64>),
}

/// Runs `code` over what is known, in a cluster with these features. In builds for tests it runs twice: what does not do the same then
/// would do harm in production.
pub(super) fn run<T, E>(
    entity: &EntityId,
    cause: Cause,
    known: &Known,
    features: u64,
    code: &mut impl FnMut(&mut Rows<'_>) -> Result<T, E>,
) -> Ran<T, E> {
    // All but this is compiled once, not for each piece of code.
    let mut result = None;
    let mut keeping = |rows: &mut Rows<'_>| {
        result.get_or_insert(code(rows));
    };
    let (stopped, wants, change) = observe(entity, cause, known, features, &mut keeping);
    match (stopped, result.expect("the code has run")) {
        _ if !wants.is_empty() => Ran::Wants(wants),
        (Some(stop), _) => Ran::Stopped(stop),
        (None, Ok(value)) => Ran::Done(value, change),
        (None, Err(refusal)) => Ran::Refused(refusal, change.read),
    }
}

/// What a run of `code` met, lacked and wants done.
fn observe(
    entity: &EntityId,
    cause: Cause,
    known: &Known,
    features: u64,
    code: &mut dyn FnMut(&mut Rows<'_>),
) -> (Option<Stop>, Vec<Want>, Change) {
    let mut once = || {
        let mut rows = Rows {
            entity,
            cause,
            known,
            features,
            has_read: false,
            written: BTreeMap::new(),
            blobs: BTreeMap::new(),
            sums: Vec::new(),
            timers: BTreeMap::new(),
            posts: Vec::new(),
            index: Indexing::default(),
            ids: 0,
            stopped: None,
            wants: Vec::new(),
        };
        code(&mut rows);
        (rows.stopped, std::mem::take(&mut rows.wants), rows.into_change())
    };
    let first = once();
    if cfg!(debug_assertions) {
        assert_eq!(once().2, first.2, "code over rows must do the same in every run");
    }
    first
}
