//! One Raft group's rows: an overlay of an active and a frozen layer over the store.
//!
//! The group's shard actor owns the writes; its checkpointer freezes and commits. Promises: reads
//! see every write at once; what is on disk is exactly the rows as of one applied position; a row
//! that is put as new and deleted between two checkpoints never reaches the store.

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
        Memtable, frozen::PendingCheckpoint, negative_cache::NegativeCache, set::MemtableSet,
    },
    scrub::RowScrub,
    store::StateStore,
    verify::digest_mismatch_error,
};
use crate::{Error, GroupId, ScrubStep, metrics};

/// Rows of a replaced generation that one checkpoint deletes beside its own changes: little enough
/// not to be noticed, and a million are gone after some thousand checkpoints.
const SWEEP_BATCH_ROWS: usize = 512;

/// The batch in which a snapshot's rows are loaded: large enough that a sync per batch costs
/// little, small enough to hold in memory for every group at once.
const INSTALL_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Rows looked up at once for the digest: 256 of 64 KiB are 16 MiB.
const DIGEST_BATCH_ROWS: usize = 256;

/// Rows deleted a batch when an install clears the generation it is about to fill.
const CLEAR_BATCH_ROWS: usize = 4096;

/// The rows of one Raft group. Cloning shares them.
#[derive(Clone)]
pub struct GroupState {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) group: GroupId,
    pub(super) store: Arc<dyn StateStore>,
    pub(super) memtables: RwLock<MemtableSet>,
    /// Held through each commit, snapshot and install, which so follow one another.
    pub(super) committed: Mutex<CommittedState>,
    /// How many of the group's records the log was last said to hold durably.
    log_records: AtomicU64,
}

/// What is known of the rows in the store.
#[derive(Debug, Default)]
pub(super) struct CommittedState {
    /// The ranges of replaced generations that are still to be deleted.
    stale_ranges: Vec<StoreKeyRange>,
    /// Of the rows of the generation that counts.
    pub(super) digest: Digest,
    /// The scrub under way.
    pub(super) scrub: Option<RowScrub>,
}

impl GroupState {
    /// The group's rows as of its last checkpoint; none for a group never written.
    ///
    /// # Panics
    /// If the group's number does not fit 20 bits.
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
            negative_cache: NegativeCache::default(),
            generation: row.generation,
            applied: row.applied.clone(),
            durable_applied: row.applied,
            is_pinned: false,
        };
        let memtables = RwLock::new(memtables);
        let committed =
            Mutex::new(CommittedState { stale_ranges, digest: row.digest, scrub: None });
        let log_records = AtomicU64::new(row.log_records);
        Ok(Self { inner: Arc::new(Inner { group, store, memtables, committed, log_records }) })
    }

    /// The group these rows belong to.
    pub fn group(&self) -> GroupId {
        self.inner.group
    }

    /// The newest applied position, the overlay included.
    pub fn applied(&self) -> Option<Bytes> {
        self.inner.memtables.read().applied.clone()
    }

    /// The applied position that the last checkpoint noted: where replay starts after a crash.
    pub fn durable_applied(&self) -> Option<Bytes> {
        self.inner.memtables.read().durable_applied.clone()
    }

    /// Returns the applied position of the last checkpoint and a digest of the rows at that
    /// position. Blocks while a checkpoint or snapshot is written.
    pub fn durable_digest(&self) -> Option<(Bytes, u128)> {
        let committed = self.inner.committed.lock();
        Some((self.durable_applied()?, committed.digest.sum()))
    }

    /// Reads the rows; writes and checkpoints wait while the guard lives.
    pub fn read(&self) -> GroupReadGuard<'_> {
        GroupReadGuard::new(&*self.inner.store, self.inner.memtables.read())
    }

    /// Writes the rows; reads wait while the guard lives.
    pub fn write(&self) -> GroupWriteGuard<'_> {
        GroupWriteGuard::new(&*self.inner.store, self.inner.memtables.write())
    }

    /// Writes the net change of a frozen layer and its applied position in one batch, then drops
    /// the layer. Blocks on the disk. A layer that an installed snapshot has replaced meanwhile is
    /// dropped without a write.
    ///
    /// After an error the store is fail-safe and the layer stays readable.
    pub fn commit(&self, frozen: PendingCheckpoint) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.commit_locked(&frozen, &mut committed)
    }

    /// Notes how many records of this group the log holds durably (`LogStore::durable_record_count`). The next
    /// commit saves it; a log that holds less at a later start has lost something.
    pub fn set_log_records(&self, records: u64) {
        self.inner.log_records.store(records, Ordering::Relaxed);
    }

    /// The memory that changes not yet in the store take. The owner checkpoints when it exceeds
    /// its bound.
    pub fn memtable_bytes(&self) -> usize {
        let memtables = self.inner.memtables.read();
        let frozen = memtables.frozen.as_ref().map_or(0, |frozen| frozen.memtable.bytes());
        memtables.active.bytes() + frozen
    }

    /// Deletes some rows of generations that a snapshot has replaced; `true` where none are left.
    /// Checkpoints do the same by and by.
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

    /// Deletes the group's rows, damaged ones too, and its applied position, for a replica that
    /// moved away. Blocks, in bounded batches; a crash leaves all rows visible or none, and the next
    /// open and erase go on.
    pub fn erase(&self) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.inner.memtables.write().is_pinned = true;
        let result = self.erase_locked(&mut committed);
        self.inner.memtables.write().is_pinned = false;
        result
    }

    /// Reads the next `rows_max` rows that are on disk, each against its checksum, and after the
    /// last all of them against the group's digest. Blocks; checkpoints of this group wait
    /// meanwhile. Begins anew after its end, after an error, and where a snapshot was installed.
    ///
    /// # Errors
    /// [`Error::Corruption`] where the rows are not those of the last checkpoint: the store has given up.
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
        let (digest, scrub) = self.compute_digests(&batch, committed)?;
        let is_range_swept = self.add_sweep_deletes(&mut batch, &committed.stale_ranges)?;
        if !unchanged {
            let log_records = self.inner.log_records.load(Ordering::Relaxed);
            let row = GroupMetaRow { generation, digest, log_records, applied: applied.clone() };
            batch.push((GroupMetaRow::key(self.inner.group), Some(row.encode())));
        }
        if !batch.is_empty() {
            self.inner.store.commit(batch)?;
            metrics::checkpoint_committed(rows);
        }
        (committed.digest, committed.scrub) = (digest, scrub);
        if is_range_swept {
            committed.stale_ranges.pop();
        }
        let mut memtables = self.inner.memtables.write();
        memtables.drop_frozen();
        memtables.durable_applied = applied;
        Ok(())
    }

    /// The digest, and the scrub under way, as `batch` will leave them. Reads each row that it
    /// replaces, those said to be new too: a digest must not rest on a promise.
    fn compute_digests(
        &self,
        batch: &[(Bytes, Option<Bytes>)],
        committed: &CommittedState,
    ) -> Result<(Digest, Option<RowScrub>), Error> {
        let mut digest = committed.digest;
        let mut scrub = committed.scrub.clone();
        for rows in batch.chunks(DIGEST_BATCH_ROWS) {
            let keys: Vec<_> = rows.iter().map(|(key, _)| &key[..]).collect();
            for ((key, new), old) in rows.iter().zip(self.inner.store.multi_get(&keys)?) {
                let key = &key[PREFIX_BYTES..];
                digest.update(key, old.as_ref(), new.as_ref());
                if let Some(scrub) = &mut scrub {
                    scrub.on_row_changed(key, old.as_ref(), new.as_ref());
                }
            }
        }
        Ok((digest, scrub))
    }

    /// Adds the deletion of some rows of a replaced generation to `batch`; true where the last
    /// range is empty after it.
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

    /// Commits `frozen` and keeps the store's rows of this group as they are until the hold is
    /// dropped: commits and installs wait, and nothing can be frozen.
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

    /// Replaces all rows by those of `source`, under a new generation: readers see the old rows
    /// until one row flips. A crash before leaves the old rows, one after has the new ones.
    pub(crate) fn replace_rows(
        &self,
        source: &mut dyn RowSource,
        applied: Bytes,
    ) -> Result<(), Error> {
        let mut committed = self.inner.committed.lock();
        self.inner.memtables.write().is_pinned = true;
        let result = self.load_generation(source, applied, &mut committed);
        self.inner.memtables.write().is_pinned = false;
        result
    }

    fn load_generation(
        &self,
        source: &mut dyn RowSource,
        applied: Bytes,
        committed: &mut CommittedState,
    ) -> Result<(), Error> {
        let store = &self.inner.store;
        let generation = self.inner.memtables.read().generation.next();
        self.delete_range(&generation.range())?;
        let mut digest = Digest::default();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        while let Some((key, value)) = source.next_row()? {
            batch_bytes += key.len() + value.len();
            digest.add(&key, &value);
            batch.push((generation.key(&key), Some(value)));
            if batch_bytes >= INSTALL_BATCH_BYTES {
                store.commit(std::mem::take(&mut batch))?;
                batch_bytes = 0;
            }
        }
        let log_records = self.inner.log_records.load(Ordering::Relaxed);
        let row = GroupMetaRow { generation, digest, log_records, applied: Some(applied) };
        self.switch_generation(row, batch, committed)
    }

    /// Makes the rows of another generation the group's, in one batch with the last of them.
    fn switch_generation(
        &self,
        row: GroupMetaRow,
        mut batch: Vec<(Bytes, Option<Bytes>)>,
        committed: &mut CommittedState,
    ) -> Result<(), Error> {
        batch.push((GroupMetaRow::key(self.inner.group), Some(row.encode())));
        self.inner.store.commit(batch)?;
        let stale_ranges = row.generation.other_ranges();
        *committed = CommittedState { stale_ranges, digest: row.digest, scrub: None };
        let mut memtables = self.inner.memtables.write();
        memtables.generation = row.generation;
        memtables.active = Memtable::default();
        memtables.drop_frozen();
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

/// The layer's changes as the store takes them; all keys share one allocation.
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

/// Rows in ascending order, each read once.
pub(crate) trait RowSource {
    /// The next row, `None` after the last.
    fn next_row(&mut self) -> Result<Option<(Bytes, Bytes)>, Error>;
}

/// A group's rows in the store, standing still.
pub(crate) struct PinnedRows<'a> {
    inner: &'a Inner,
    generation: Generation,
    applied: Option<Bytes>,
    committed: MutexGuard<'a, CommittedState>,
}

impl PinnedRows<'_> {
    /// The applied position of these rows.
    pub(crate) fn applied(&self) -> Option<&Bytes> {
        self.applied.as_ref()
    }

    /// Compares the digest of all rows with what it must be.
    pub(crate) fn verify_digest(&self, digest: Digest) -> Result<(), Error> {
        if digest == self.committed.digest {
            return Ok(());
        }
        let error = digest_mismatch_error(self.inner.group);
        self.inner.store.mark_failed(&error);
        Err(error)
    }

    /// At most `limit` rows that follow `after`, ascending.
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
