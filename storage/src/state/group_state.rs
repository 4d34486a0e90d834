//! The rows of one Raft group: an active and a frozen memtable in front of the state store.
//!
//! The group's shard actor writes rows, and its checkpointer freezes and commits the memtables.
//!
//! Invariants:
//!
//! - Reads see every write immediately.
//! - The rows on disk always correspond to exactly one applied position.
//! - A row that is inserted with `put_new` and deleted before the next checkpoint never reaches the
//!   store.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::{
    digest::Digest,
    guards::{GroupReadGuard, GroupWriteGuard},
    keys::{Generation, GroupMetaRow, PREFIX_BYTES, StoreKeyRange, successor},
    memtable::{
        Memtable,
        set::{MemtableSet, PendingCheckpoint},
    },
    scrub::RowScrub,
    store::{ReadMode, StateStore},
    verify::digest_mismatch_error,
};
use crate::{Error, GroupId, ScrubStep, metrics};

/// Number of obsolete rows that each checkpoint deletes. Rows become obsolete when an installed
/// snapshot replaces them. Deleting this many rows adds almost no cost to a checkpoint, and removes
/// 1 million rows in about 2,000 checkpoints.
const SWEEP_BATCH_ROWS: usize = 512;

/// Bytes of rows written per batch while installing a snapshot. Each batch needs a sync, so batches
/// should be large. This size still fits in memory if all groups install a snapshot at the same
/// time.
const INSTALL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Number of old row values that a checkpoint reads at a time to update the checksum of the group's
/// rows. With 64 KiB values, this is at most 16 MiB.
const DIGEST_BATCH_ROWS: usize = 256;

/// Number of rows deleted per batch when clearing a whole key range, for example before a snapshot
/// is installed into that range.
const CLEAR_BATCH_ROWS: usize = 4096;

/// Bytes that a snapshot needs for each row in addition to its key and value: a tag and two lengths.
const ROW_OVERHEAD_BYTES: usize = 7;

/// The rows of one Raft group. Clones share the same rows.
#[derive(Clone)]
pub struct GroupState {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) group: GroupId,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) memtables: RwLock<MemtableSet>,
    /// Metadata about the group's rows on disk. This lock is held while a checkpoint is committed
    /// or a snapshot is written or installed, so only one of these runs at a time.
    pub(super) committed: Mutex<CommittedState>,
    /// The last reported number of durable log records for this group.
    log_records: AtomicU64,
    /// Total size of the stored rows. It changes only while `committed` is locked.
    row_bytes: AtomicU64,
}

/// Metadata about the rows of a Raft group that have been written to the state store.
#[derive(Debug, Default)]
pub(super) struct CommittedState {
    /// Key ranges that may still hold obsolete rows of this Raft group, such as rows that an
    /// installed snapshot has replaced. Each checkpoint deletes some of these rows.
    stale_ranges: Vec<StoreKeyRange>,
    /// Checksum of the Raft group's current rows in the state store, excluding obsolete rows.
    pub(super) digest: Digest,
    /// Progress of the background verification of this group's rows, if one is running.
    pub(super) scrub: Option<RowScrub>,
}

impl GroupState {
    /// Opens the group's rows as of its last checkpoint. A new group starts empty.
    ///
    /// # Panics
    /// Panics if the group id does not fit in 20 bits.
    pub fn open(store: Arc<dyn StateStore>, group: GroupId) -> Result<Self, Error> {
        let row = match store.get(&GroupMetaRow::key(group))? {
            Some(row) => GroupMetaRow::decode(group, &row)?,
            None => GroupMetaRow::empty(Generation::first(group)),
        };
        let mut stale_ranges = Vec::new();
        for range in row.generation.other_ranges() {
            if !store.keys(&range.from, &range.to, 1)?.is_empty() {
                stale_ranges.push(range);
            }
        }
        let memtables = MemtableSet {
            active: Memtable::default(),
            frozen: None,
            generation: row.generation,
            applied: row.applied.clone(),
            durable_applied: row.applied,
            is_pinned: false,
        };
        let memtables = RwLock::new(memtables);
        let committed =
            Mutex::new(CommittedState { stale_ranges, digest: row.digest, scrub: None });
        let log_records = AtomicU64::new(row.log_records);
        let row_bytes = AtomicU64::new(row.row_bytes);
        let inner = Inner { group, store, memtables, committed, log_records, row_bytes };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns the id of the group that owns these rows.
    pub fn group(&self) -> GroupId {
        self.inner.group
    }

    /// Returns the position of the last Raft log entry applied to the rows, even if its changes are
    /// only in memory so far.
    pub fn applied(&self) -> Option<Bytes> {
        self.inner.memtables.read().applied.clone()
    }

    /// Returns the position of the last Raft log entry whose changes a checkpoint has written to
    /// disk. After a crash, log replay continues from this position.
    pub fn durable_applied(&self) -> Option<Bytes> {
        self.inner.memtables.read().durable_applied.clone()
    }

    /// Returns the Raft log position of the last checkpoint, and a checksum of all rows at that
    /// position. Blocks while a checkpoint or snapshot is being written.
    pub fn durable_digest(&self) -> Option<(Bytes, u128)> {
        let committed = self.inner.committed.lock();
        Some((self.durable_applied()?, committed.digest.sum()))
    }

    /// Locks the rows for reading. Writes and checkpoints wait until the guard is dropped.
    pub fn read(&self) -> GroupReadGuard<'_> {
        GroupReadGuard::new(&self.inner.store, self.inner.memtables.read(), ReadMode::Blocking)
    }

    /// Like [`Self::read`], but a read that would wait for the disk fails with
    /// [`Error::WouldBlock`]. [`GroupReadGuard::into_disk_reads`] returns those reads.
    pub fn read_non_blocking(&self) -> GroupReadGuard<'_> {
        GroupReadGuard::new(&self.inner.store, self.inner.memtables.read(), ReadMode::NonBlocking)
    }

    /// Locks the rows for writing. Reads wait until the guard is dropped.
    pub fn write(&self) -> GroupWriteGuard<'_> {
        GroupWriteGuard::new(&self.inner.store, self.inner.memtables.write())
    }

    /// Writes a frozen memtable and its applied position in one batch, then drops the memtable.
    /// Blocks on disk I/O.
    ///
    /// Does nothing if a snapshot install has already discarded the memtable. After an error, the
    /// store rejects writes and the memtable stays readable.
    pub fn commit(&self, frozen: PendingCheckpoint) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.commit_locked(&frozen, &mut committed)
    }

    /// Sets the number of this group's Raft log records that are synced to disk, as returned by
    /// `LogStore::durable_record_count`. The next checkpoint saves this number, so that a later
    /// startup can detect lost log records.
    pub fn set_log_records(&self, records: u64) {
        self.inner.log_records.store(records, Ordering::Relaxed);
    }

    /// Returns the approximate memory used by the memtables. The caller should checkpoint when this
    /// exceeds its limit.
    pub fn memtable_bytes(&self) -> usize {
        let memtables = self.inner.memtables.read();
        let frozen = memtables.frozen.as_ref().map_or(0, |frozen| frozen.memtable.bytes());
        memtables.active.bytes() + frozen
    }

    /// Returns the total size of the rows at the last checkpoint, which is about the size of a
    /// snapshot of these rows.
    pub fn row_bytes(&self) -> u64 {
        self.inner.row_bytes.load(Ordering::Relaxed)
    }

    /// Deletes one batch of obsolete rows, such as rows that a snapshot install has replaced.
    /// Returns `true` if no obsolete rows remain. Each checkpoint also deletes one such batch.
    pub fn sweep(&self) -> Result<bool, Error> {
        let mut committed = self.inner.committed.lock();
        let mut batch = Vec::new();
        let is_range_swept = self.add_sweep_deletes(&mut batch, &committed.stale_ranges)?;
        if !batch.is_empty() {
            self.inner.store.commit(batch)?;
        }
        if is_range_swept {
            committed.stale_ranges.pop();
        }
        Ok(committed.stale_ranges.is_empty())
    }

    /// Deletes the group's rows, including corrupt ones, and its applied position when its replica
    /// is removed.
    ///
    /// Blocks on disk I/O and works in bounded batches. After a crash, either all rows or none are
    /// visible, and calling `erase` again finishes the job.
    pub fn erase(&self) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.inner.memtables.write().is_pinned = true;
        let result = self.erase_locked(&mut committed);
        self.inner.memtables.write().is_pinned = false;
        result
    }

    /// Verifies the checksums of the next `max_rows` stored rows. At the end of a pass, also checks
    /// the group's digest.
    ///
    /// Blocks on disk I/O and delays this group's checkpoints. A new pass starts after the last
    /// row, an error or a snapshot install.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] if the rows do not match the last checkpoint. The store then
    /// rejects writes.
    pub fn scrub(&self, max_rows: usize) -> Result<ScrubStep, Error> {
        let mut committed = self.inner.committed.lock();
        let generation = self.inner.memtables.read().generation;
        let mut scrub = committed.scrub.take().unwrap_or_default();
        let from = generation.key(scrub.next_key());
        let rows = self.inner.store.scan(&from, &generation.range().to, max_rows)?;
        let bytes = scrub.add_rows(&rows);
        if rows.len() == max_rows {
            committed.scrub = Some(scrub);
            return Ok(ScrubStep { bytes, ..ScrubStep::default() });
        }
        if scrub.digest() != committed.digest {
            let error = digest_mismatch_error(self.inner.group);
            self.inner.store.mark_failed(&error);
            return Err(error);
        }
        Ok(ScrubStep { bytes, is_last: true, ..ScrubStep::default() })
    }

    fn erase_locked(&self, committed: &mut CommittedState) -> Result<(), Error> {
        let generation = self.inner.memtables.read().generation.next();
        self.delete_range(&generation.range())?;
        self.set_log_records(0);
        self.switch_generation(GroupMetaRow::empty(generation), Vec::new(), committed)?;
        for range in std::mem::take(&mut committed.stale_ranges) {
            self.delete_range(&range)?;
        }
        self.inner.store.commit(vec![(GroupMetaRow::key(self.inner.group), None)])
    }

    fn commit_locked(
        &self,
        frozen: &PendingCheckpoint,
        committed: &mut CommittedState,
    ) -> Result<(), Error> {
        let generation = {
            let memtables = self.inner.memtables.read();
            let current = memtables.frozen.as_ref();
            if !current.is_some_and(|memtable| Arc::ptr_eq(memtable, &frozen.inner)) {
                return Ok(());
            }
            memtables.generation
        };
        let applied = frozen.inner.applied.clone();
        let mut batch = build_batch(generation, &frozen.inner.memtable);
        let rows = batch.len();
        let unchanged = batch.is_empty() && applied == self.durable_applied();
        let (digest, scrub, row_bytes) = self.compute_digests(&batch, committed)?;
        let is_range_swept = self.add_sweep_deletes(&mut batch, &committed.stale_ranges)?;
        if !unchanged {
            let log_records = self.inner.log_records.load(Ordering::Relaxed);
            let row = GroupMetaRow {
                generation,
                digest,
                log_records,
                row_bytes,
                applied: applied.clone(),
            };
            batch.push((GroupMetaRow::key(self.inner.group), Some(row.encode())));
        }
        if !batch.is_empty() {
            self.inner.store.commit(batch)?;
            metrics::checkpoint_committed(rows);
        }
        (committed.digest, committed.scrub) = (digest, scrub);
        self.inner.row_bytes.store(row_bytes, Ordering::Relaxed);
        if is_range_swept {
            committed.stale_ranges.pop();
        }
        let mut memtables = self.inner.memtables.write();
        memtables.frozen = None;
        memtables.durable_applied = applied;
        Ok(())
    }

    /// Computes the checksum that the Raft group's rows will have after `batch` is applied. If a
    /// background verification (scrub) of the rows is running, also returns its updated state.
    /// The last value is the new total size of the rows.
    ///
    /// This reads the old value of every changed row, including rows inserted with `put_new`. The
    /// checksum is therefore correct even if `put_new` was wrongly called for an existing row.
    fn compute_digests(
        &self,
        batch: &[(Bytes, Option<Bytes>)],
        committed: &CommittedState,
    ) -> Result<(Digest, Option<RowScrub>, u64), Error> {
        let mut digest = committed.digest;
        let mut scrub = committed.scrub.clone();
        let mut row_bytes = self.row_bytes();
        for rows in batch.chunks(DIGEST_BATCH_ROWS) {
            let keys: Vec<_> = rows.iter().map(|(key, _)| &key[..]).collect();
            for ((key, new), old) in rows.iter().zip(self.inner.store.multi_get(&keys)?) {
                let key = &key[PREFIX_BYTES..];
                digest.update(key, old.as_ref(), new.as_ref());
                row_bytes += row_size(key, new.as_ref());
                row_bytes = row_bytes.saturating_sub(row_size(key, old.as_ref()));
                if let Some(scrub) = &mut scrub {
                    scrub.on_row_changed(key, old.as_ref(), new.as_ref());
                }
            }
        }
        Ok((digest, scrub, row_bytes))
    }

    /// Adds deletions to `batch` for some of the obsolete rows in the last key range of
    /// `stale_ranges`. Returns `true` if no rows will remain in that range.
    fn add_sweep_deletes(
        &self,
        batch: &mut Vec<(Bytes, Option<Bytes>)>,
        stale_ranges: &[StoreKeyRange],
    ) -> Result<bool, Error> {
        let Some(range) = stale_ranges.last() else {
            return Ok(false);
        };
        let keys = self.inner.store.keys(&range.from, &range.to, SWEEP_BATCH_ROWS)?;
        let is_last = keys.len() < SWEEP_BATCH_ROWS;
        batch.extend(keys.into_iter().map(|key| (key, None)));
        Ok(is_last)
    }

    /// Writes the pending row changes in `frozen` to the store, and returns a view of the group's
    /// stored rows. The rows cannot change until the view is dropped: commits and snapshot installs
    /// wait, and no new checkpoint can start.
    pub(crate) fn commit_and_pin(
        &self,
        frozen: PendingCheckpoint,
    ) -> Result<PinnedRows<'_>, Error> {
        let mut committed = self.inner.committed.lock();
        self.commit_locked(&frozen, &mut committed)?;
        let mut memtables = self.inner.memtables.write();
        memtables.is_pinned = true;
        let generation = memtables.generation;
        let applied = memtables.durable_applied.clone();
        drop(memtables);
        Ok(PinnedRows { inner: &self.inner, generation, applied, committed })
    }

    /// Atomically replaces all of the group's rows with those that `next_row` returns, in ascending
    /// key order. The new rows are loaded under a new key prefix, so a crash leaves either the old
    /// or the new rows.
    pub(crate) fn replace_rows(
        &self,
        next_row: impl FnMut() -> Result<Option<(Bytes, Bytes)>, Error>,
        applied: Bytes,
    ) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.inner.memtables.write().is_pinned = true;
        let result = self.load_generation(next_row, applied, &mut committed);
        self.inner.memtables.write().is_pinned = false;
        result
    }

    fn load_generation(
        &self,
        mut next_row: impl FnMut() -> Result<Option<(Bytes, Bytes)>, Error>,
        applied: Bytes,
        committed: &mut CommittedState,
    ) -> Result<(), Error> {
        let store = &self.inner.store;
        let generation = self.inner.memtables.read().generation.next();
        self.delete_range(&generation.range())?;
        let mut digest = Digest::default();
        let mut batch = Vec::new();
        let (mut batch_bytes, mut row_bytes) = (0, 0);
        while let Some((key, value)) = next_row()? {
            batch_bytes += key.len() + value.len();
            digest.add(&key, &value);
            row_bytes += row_size(&key, Some(&value));
            batch.push((generation.key(&key), Some(value)));
            if batch_bytes >= INSTALL_BATCH_BYTES {
                store.commit(std::mem::take(&mut batch))?;
                batch_bytes = 0;
            }
        }
        let log_records = self.inner.log_records.load(Ordering::Relaxed);
        let row =
            GroupMetaRow { generation, digest, log_records, row_bytes, applied: Some(applied) };
        self.switch_generation(row, batch, committed)
    }

    /// Switches the Raft group to a newly written generation of rows. `row` is the metadata row
    /// that describes the new generation, and `batch` holds the generation's last unwritten rows.
    /// Both are committed atomically.
    fn switch_generation(
        &self,
        row: GroupMetaRow,
        mut batch: Vec<(Bytes, Option<Bytes>)>,
        committed: &mut CommittedState,
    ) -> Result<(), Error> {
        batch.push((GroupMetaRow::key(self.inner.group), Some(row.encode())));
        self.inner.store.commit(batch)?;
        self.inner.row_bytes.store(row.row_bytes, Ordering::Relaxed);
        let stale_ranges = row.generation.other_ranges();
        *committed = CommittedState { stale_ranges, digest: row.digest, scrub: None };
        let mut memtables = self.inner.memtables.write();
        memtables.generation = row.generation;
        memtables.active = Memtable::default();
        memtables.frozen = None;
        memtables.applied = row.applied.clone();
        memtables.durable_applied = row.applied;
        Ok(())
    }

    fn delete_range(&self, range: &StoreKeyRange) -> Result<(), Error> {
        loop {
            let keys = self.inner.store.keys(&range.from, &range.to, CLEAR_BATCH_ROWS)?;
            if keys.is_empty() {
                return Ok(());
            }
            self.inner.store.commit(keys.into_iter().map(|key| (key, None)).collect())?;
        }
    }
}

/// Returns the size of a row in a snapshot, or 0 if the row does not exist.
fn row_size(key: &[u8], value: Option<&Bytes>) -> u64 {
    value.map_or(0, |value| (ROW_OVERHEAD_BYTES + key.len() + value.len()) as u64)
}

/// Converts the row changes in a memtable into a write batch for the state store. All keys of the
/// batch share one memory allocation.
fn build_batch(generation: Generation, memtable: &Memtable) -> Vec<(Bytes, Option<Bytes>)> {
    let key_bytes = memtable.changes().keys().map(|key| PREFIX_BYTES + key.len()).sum();
    let mut keys = BytesMut::with_capacity(key_bytes);
    let mut batch = Vec::with_capacity(memtable.changes().len() + 1);
    for (key, change) in memtable.changes() {
        generation.put_key(key, &mut keys);
        batch.push((keys.split().freeze(), change.value().cloned()));
    }
    batch
}

/// A view of a Raft group's rows in the state store, used to write a snapshot. The stored rows
/// cannot change until the view is dropped.
pub(crate) struct PinnedRows<'a> {
    inner: &'a Inner,
    generation: Generation,
    applied: Option<Bytes>,
    committed: MutexGuard<'a, CommittedState>,
}

impl PinnedRows<'_> {
    /// Returns the position of the last Raft log entry applied to the rows in this view.
    pub(crate) fn applied(&self) -> Option<&Bytes> {
        self.applied.as_ref()
    }

    /// Compares `digest` with the checksum of the group's rows that the last checkpoint saved. If
    /// they differ, marks the store as failed and returns an error.
    pub(crate) fn verify_digest(&self, digest: Digest) -> Result<(), Error> {
        if digest == self.committed.digest {
            return Ok(());
        }
        let error = digest_mismatch_error(self.inner.group);
        self.inner.store.mark_failed(&error);
        Err(error)
    }

    /// Returns up to `limit` rows with keys greater than `after`, in ascending order.
    pub(crate) fn rows_after(
        &self,
        after: Option<&Bytes>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let range = self.generation.range();
        let from = match after {
            Some(key) => successor(&self.generation.key(key)),
            None => range.from,
        };
        let rows = self.inner.store.scan(&from, &range.to, limit)?;
        Ok(rows.into_iter().map(|(key, value)| (key.slice(PREFIX_BYTES..), value)).collect())
    }
}

impl Drop for PinnedRows<'_> {
    fn drop(&mut self) {
        self.inner.memtables.write().is_pinned = false;
    }
}
