//! An entity's rows as a domain's code sees them: plain and synchronous, over what is known of them.
//!
//! Code that reads what is not known yet ends early, by `?`; whoever runs it fetches that, and runs the
//! code again from the start. So it must do the same whenever it reads the same: nothing random but
//! [`Transaction::generate_id`], no clock but [`Transaction::now`], and nothing that is felt outside.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
    time::Duration,
};

use bytes::Bytes;

use super::{
    ChangeCause, ChangeSet, EntityId, Increment, MailboxMessage, OutboxMessage, Row, TimerUpdate,
    index::IndexUpdate,
    read_set::{ReadSet, RowRange},
    row,
};
use crate::{
    Feature,
    model::{Blob, UploadedBlob},
};

/// Why a run of code cannot go on. Domains pass it on by `?`: their own errors have a variant for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// Rows have to be fetched; the code is run again. Nobody but the code itself ever sees this.
    #[error("rows have to be fetched first")]
    NotFetched,
    /// A newer release wrote the row or message: this node has to be upgraded.
    #[error("only a newer release reads this: upgrade the node")]
    TooNew,
    /// A row or message would say what older nodes of the cluster do not read: see [`Row::ADDITIONS`].
    #[error("not all nodes read this yet: upgrade them")]
    FeatureDisabled,
    /// The row or message is of another type than the code reads it as.
    #[error("a row is not of the type that it is read as")]
    Malformed,
}

/// See the module.
#[derive(Debug)]
pub struct Transaction<'a> {
    entity: &'a EntityId,
    cause: ChangeCause,
    read_set: &'a ReadSet,
    features: u64,
    has_read: bool,
    writes: BTreeMap<Bytes, Option<Bytes>>,
    blobs: BTreeMap<Bytes, UploadedBlob>,
    increments: Vec<Increment>,
    timers: BTreeMap<Bytes, Option<(u64, Bytes)>>,
    outbox: Vec<OutboxMessage>,
    index: IndexUpdate,
    generated_ids: u32,
    error: Option<TxnError>,
    missing: Vec<RowRange>,
}

impl Transaction<'_> {
    /// The entity whose rows they are.
    pub fn entity(&self) -> &EntityId {
        self.entity
    }

    /// The row at `key`.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn get<T: Row>(&mut self, key: impl AsRef<[u8]>) -> Result<Option<T>, TxnError> {
        let value = self.get_raw(key.as_ref());
        let value = value.and_then(|value| value.as_deref().map(row::decode).transpose());
        value.map_err(|error| self.abort(error))
    }

    /// At most `limit` rows with `from <= key < to`, ascending.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn scan<T: Row>(
        &mut self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, T)>, TxnError> {
        let rows = self.scan_raw(from.as_ref(), to.as_ref(), limit)?;
        let decoded = rows.into_iter().map(|(key, value)| Ok((key, row::decode(&value)?)));
        decoded.collect::<Result<_, _>>().map_err(|error| self.abort(error))
    }

    /// The rows of several ranges, one range after the other: fetched together.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn scan_ranges<T: Row>(
        &mut self,
        ranges: &[RowRange],
    ) -> Result<Vec<(Bytes, T)>, TxnError> {
        self.prefetch(ranges.iter().cloned())?;
        let mut rows = Vec::new();
        for RowRange { from, to, limit: fetch_limit } in ranges {
            rows.extend(self.scan(from, to, usize::from(*fetch_limit))?);
        }
        Ok(rows)
    }

    /// Says what is about to be read, so that the leader is asked once for all of it. Of use with
    /// [large](super::Entities::for_large_entities) entities.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn prefetch(&mut self, ranges: impl IntoIterator<Item = RowRange>) -> Result<(), TxnError> {
        let missing: Vec<_> =
            ranges.into_iter().filter_map(|range| self.read_set.missing_range(range)).collect();
        if missing.is_empty() { Ok(()) } else { Err(self.request_fetch(missing)) }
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

    /// Tells those who follow the index: 254 bytes at most. Several things in one change need [`Feature::MultipleFeedEntries`].
    pub fn publish(&mut self, payload: impl Into<Bytes>) {
        if self.index.feed_payload.is_none() {
            self.index.feed_payload = Some(payload.into());
        } else if self.features & Feature::MultipleFeedEntries.bit() != 0 {
            self.index.extra_feed_payloads.push(payload.into());
        } else {
            self.abort(TxnError::FeatureDisabled);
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
        uploaded: &UploadedBlob,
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
    pub fn increment(&mut self, key: impl AsRef<[u8]>, delta: i64, bounds: RangeInclusive<i64>) {
        let (min, max) = bounds.into_inner();
        self.increments.push(Increment {
            key: Bytes::copy_from_slice(key.as_ref()),
            delta,
            min,
            max,
        });
    }

    /// Returns the shard's confirmed date, in milliseconds since the Unix epoch.
    ///
    /// Use this date to decide whether something has expired: it does not follow a jump of the wall
    /// clock until the jump is confirmed. It goes back only when an operator resets a date that is
    /// in the future. [`time_until`](super::time_until) protects short deadlines from that.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn now(&mut self) -> Result<u64, TxnError> {
        Ok(self.shard_time()?.saturating_add_signed(self.read_set.offsets.confirmed_ms))
    }

    /// Returns the nodes' wall clock time, in milliseconds since the Unix epoch.
    ///
    /// Use this date for timestamps that clients see. It follows every jump, so it must never
    /// decide whether data is deleted.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn wall_clock(&mut self) -> Result<u64, TxnError> {
        Ok(self.now()?.saturating_add_signed(self.read_set.offsets.jump_ms))
    }

    /// Returns the later of [`Transaction::now`] and [`Transaction::wall_clock`].
    ///
    /// An end date that is counted from here does not arrive early, whichever of the two turns out
    /// to be correct.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn latest_date(&mut self) -> Result<u64, TxnError> {
        Ok(self.now()?.max(self.wall_clock()?))
    }

    /// Returns shard time in milliseconds, which is the clock of timers.
    ///
    /// Shard time never goes back and never follows a large jump. It is not a date: do not show it
    /// to clients or compare it with the time of another shard.
    ///
    /// # Errors
    /// See [`TxnError`].
    pub fn shard_time(&mut self) -> Result<u64, TxnError> {
        self.read_set.now_ms.ok_or_else(|| self.request_fetch(vec![RowRange::single([])]))
    }

    /// An id that nothing else has, the same in every run of this change. Not a secret.
    pub fn generate_id(&mut self) -> [u8; 16] {
        self.generated_ids += 1;
        self.cause.derive_id(self.entity, self.generated_ids)
    }

    /// Sends a message to an entity, whose domain receives it once. Messages from one entity to another
    /// arrive in order.
    pub fn send_to_entity<T: Row>(&mut self, to: &EntityId, message: &T) {
        let message = self.encode(message);
        self.outbox.push(OutboxMessage::Entity(to.clone(), message));
    }

    /// Sends a message into a mailbox.
    pub fn send_to_mailbox(&mut self, message: MailboxMessage) {
        self.outbox.push(OutboxMessage::Mailbox(message));
    }

    /// Sends a message to the entity itself, `after` so long. A timer of the same name is replaced.
    pub fn set_timer<T: Row>(&mut self, name: impl AsRef<[u8]>, delay: Duration, message: &T) {
        let delay_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        let schedule = Some((delay_ms, self.encode(message)));
        self.timers.insert(Bytes::copy_from_slice(name.as_ref()), schedule);
    }

    /// Takes a timer back, if there is one of this name.
    pub fn cancel_timer(&mut self, name: impl AsRef<[u8]>) {
        self.timers.insert(Bytes::copy_from_slice(name.as_ref()), None);
    }

    /// What cannot be said yet ends the run: nothing of it is done.
    fn encode<T: Row>(&mut self, value: &T) -> Bytes {
        row::encode_for(value, self.features).unwrap_or_else(|error| {
            self.abort(error);
            Bytes::new()
        })
    }

    fn write(&mut self, key: &[u8], value: Option<Bytes>) {
        self.increments.retain(|increment| increment.key != key);
        self.writes.insert(Bytes::copy_from_slice(key), value);
    }

    fn get_raw(&mut self, key: &[u8]) -> Result<Option<Bytes>, TxnError> {
        self.error.map_or(Ok(()), Err)?;
        let value = match self.writes.get(key) {
            Some(writes) => writes.clone(),
            None if self.read_set.covered_until(key).is_some() => {
                self.has_read = true;
                self.read_set.get(key).cloned()
            }
            None => return Err(self.request_fetch(vec![RowRange::single(key)])),
        };
        self.apply_increments(key, value)
    }

    fn scan_raw(
        &mut self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, TxnError> {
        self.error.map_or(Ok(()), Err)?;
        if from >= to {
            return Ok(Vec::new());
        }
        let covered_until = self
            .read_set
            .covered_until(from)
            .map_or(from, |covered_until| to.min(&covered_until[..]));
        let range = (Bound::Included(from), Bound::Excluded(covered_until));
        let keys = self.read_set.range(from, covered_until).map(|(key, _)| key);
        let writes = (from < covered_until).then(|| self.writes.range::<[u8], _>(range));
        let keys = keys.chain(writes.into_iter().flatten().map(|(key, _)| key));
        let increments = self.increments.iter().map(|increment| &increment.key);
        let keys =
            keys.chain(increments.filter(|key| from <= &key[..] && &key[..] < covered_until));
        let keys: std::collections::BTreeSet<Bytes> = keys.cloned().collect();
        let mut rows = Vec::new();
        for key in keys {
            if rows.len() == limit {
                break;
            }
            if let Some(value) = self.get_raw(&key)? {
                rows.push((key, value));
            }
        }
        self.has_read = true;
        if rows.len() < limit && covered_until < to {
            // Of a small entity what lies behind is mostly read next.
            let fetch_limit = if self.read_set.is_large { limit - rows.len() } else { usize::MAX };
            return Err(self.request_fetch(vec![RowRange::new(
                covered_until.to_vec(),
                to.to_vec(),
                fetch_limit,
            )]));
        }
        Ok(rows)
    }

    /// The value with what this run has added to it.
    fn apply_increments(
        &mut self,
        key: &[u8],
        value: Option<Bytes>,
    ) -> Result<Option<Bytes>, TxnError> {
        let mut added = self.increments.iter().filter(|sum| sum.key == key).peekable();
        if added.peek().is_none() {
            return Ok(value);
        }
        let before: i64 = value.as_deref().map_or(Ok(0), row::decode)?;
        let sum = added.fold(before, |sum, added| sum.saturating_add(added.delta));
        Ok(Some(row::encode(&sum)))
    }

    fn request_fetch(&mut self, missing: Vec<RowRange>) -> TxnError {
        // Whoever knows nothing asks for all: most entities are small.
        let fetch_all = self.read_set.now_ms.is_none() && !self.read_set.is_large;
        if self.error.is_none() {
            self.missing = if fetch_all { vec![RowRange::all()] } else { missing };
        }
        self.abort(TxnError::NotFetched)
    }

    /// The first reason stays, whatever the code makes of it.
    fn abort(&mut self, error: TxnError) -> TxnError {
        *self.error.get_or_insert(error)
    }

    fn into_change(self) -> ChangeSet {
        ChangeSet {
            read_version: self.has_read.then(|| self.read_set.version()),
            rows: self.writes.into_iter().collect(),
            blobs: self.blobs.into_iter().collect(),
            increments: self.increments,
            timers: self
                .timers
                .into_iter()
                .map(|(name, schedule)| TimerUpdate { name, schedule })
                .collect(),
            outbox: self.outbox,
            index: self.index,
        }
    }
}

/// What a run of code came to.
pub(super) enum RunOutcome<T, E> {
    /// It needs these rows.
    NeedsRows(Vec<RowRange>),
    /// It cannot be run here.
    Aborted(TxnError),
    /// It wants this done.
    Completed(T, ChangeSet),
    /// It refuses, having read this version, or nothing.
    Rejected(E, Option<u64>),
}

/// Runs `code` over what is known, in a cluster with these features. In builds for tests it runs twice: what does not do the same then
/// would do harm in production.
pub(super) fn run<T, E>(
    entity: &EntityId,
    cause: ChangeCause,
    read_set: &ReadSet,
    features: u64,
    body: &mut impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
) -> RunOutcome<T, E> {
    // All but this is compiled once, not for each piece of code.
    let mut result = None;
    let mut capture_result = |txn: &mut Transaction<'_>| {
        result.get_or_insert(body(txn));
    };
    let (error, missing, change) =
        run_checked(entity, cause, read_set, features, &mut capture_result);
    match (error, result.expect("the code has run")) {
        _ if !missing.is_empty() => RunOutcome::NeedsRows(missing),
        (Some(error), _) => RunOutcome::Aborted(error),
        (None, Ok(value)) => RunOutcome::Completed(value, change),
        (None, Err(rejection)) => RunOutcome::Rejected(rejection, change.read_version),
    }
}

/// What a run of `code` met, lacked and wants done.
fn run_checked(
    entity: &EntityId,
    cause: ChangeCause,
    read_set: &ReadSet,
    features: u64,
    body: &mut dyn FnMut(&mut Transaction<'_>),
) -> (Option<TxnError>, Vec<RowRange>, ChangeSet) {
    let mut run_once = || {
        let mut txn = Transaction {
            entity,
            cause,
            read_set,
            features,
            has_read: false,
            writes: BTreeMap::new(),
            blobs: BTreeMap::new(),
            increments: Vec::new(),
            timers: BTreeMap::new(),
            outbox: Vec::new(),
            index: IndexUpdate::default(),
            generated_ids: 0,
            error: None,
            missing: Vec::new(),
        };
        body(&mut txn);
        (txn.error, std::mem::take(&mut txn.missing), txn.into_change())
    };
    let first = run_once();
    if cfg!(debug_assertions) {
        assert_eq!(run_once().2, first.2, "code over rows must do the same in every run");
    }
    first
}
