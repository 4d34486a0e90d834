//! Lock guards for reading and writing a group's rows.

use std::{cell::RefCell, collections::VecDeque, sync::Arc};

use bytes::Bytes;
use itertools::{EitherOrBoth, Itertools as _};
use parking_lot::{RwLockReadGuard, RwLockWriteGuard};

use super::{
    keys::{MAX_KEY_BYTES, PREFIX_BYTES, successor},
    memtable::{
        Memtable, MemtableEntry,
        set::{MemtableSet, PendingCheckpoint},
    },
    store::{ReadMode, StateStore},
};
use crate::{Error, MAX_VALUE_BYTES, RowsRead, RowsWrite};

/// Maximum rows that a scan fetches at once. With 64 KiB values, this is 16 MiB.
const MAX_SCAN_BATCH_ROWS: usize = 256;

/// A read that failed with [`Error::WouldBlock`]. After it has run, its data is in the caches.
#[derive(derive_more::Debug)]
#[debug("DiskRead {{ .. }}")]
pub struct DiskRead {
    store: Arc<dyn StateStore>,
    range: (Bytes, Bytes),
    limit: usize,
}

impl DiskRead {
    /// Reads the data from disk, so call this outside async threads. An error is left for the
    /// repeated read to report.
    pub fn run(self) {
        drop(self.store.scan_with((&self.range.0, &self.range.1), self.limit, ReadMode::Blocking));
    }
}

/// Reads from the store in one mode, and collects the reads that would have blocked.
struct StoreReader<'a> {
    store: &'a Arc<dyn StateStore>,
    mode: ReadMode,
    disk_reads: RefCell<Vec<DiskRead>>,
}

impl<'a> StoreReader<'a> {
    fn new(store: &'a Arc<dyn StateStore>, mode: ReadMode) -> Self {
        Self { store, mode, disk_reads: RefCell::default() }
    }

    fn get(&self, key: &Bytes) -> Result<Option<Bytes>, Error> {
        let result = self.store.get_with(key, self.mode);
        result.inspect_err(|error| self.on_error(error, (key.clone(), successor(key)), 1))
    }

    fn scan(&self, from: &Bytes, to: &Bytes, limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let result = self.store.scan_with((from, to), limit, self.mode);
        result.inspect_err(|error| self.on_error(error, (from.clone(), to.clone()), limit))
    }

    fn on_error(&self, error: &Error, range: (Bytes, Bytes), limit: usize) {
        if matches!(error, Error::WouldBlock) {
            let store = Arc::clone(self.store);
            self.disk_reads.borrow_mut().push(DiskRead { store, range, limit });
        }
    }
}

/// Lock guard that provides read access to a group's rows.
pub struct GroupReadGuard<'a> {
    store: StoreReader<'a>,
    memtables: RwLockReadGuard<'a, MemtableSet>,
}

impl<'a> GroupReadGuard<'a> {
    pub(super) fn new(
        store: &'a Arc<dyn StateStore>,
        memtables: RwLockReadGuard<'a, MemtableSet>,
        mode: ReadMode,
    ) -> Self {
        Self { store: StoreReader::new(store, mode), memtables }
    }

    /// Unlocks the rows, and returns the reads that have failed with [`Error::WouldBlock`].
    pub fn into_disk_reads(self) -> Vec<DiskRead> {
        self.store.disk_reads.into_inner()
    }

    /// Returns the position of the last Raft log entry applied to these rows.
    pub fn applied(&self) -> Option<&Bytes> {
        self.memtables.applied.as_ref()
    }
}

impl RowsRead for GroupReadGuard<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        get(&self.store, &self.memtables, key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        scan(&self.store, &self.memtables, from, to, limit)
    }
}

/// Lock guard that provides read and write access to a group's rows.
pub struct GroupWriteGuard<'a> {
    store: StoreReader<'a>,
    memtables: RwLockWriteGuard<'a, MemtableSet>,
}

impl<'a> GroupWriteGuard<'a> {
    pub(super) fn new(
        store: &'a Arc<dyn StateStore>,
        memtables: RwLockWriteGuard<'a, MemtableSet>,
    ) -> Self {
        Self { store: StoreReader::new(store, ReadMode::Blocking), memtables }
    }

    /// Records the position of the last Raft log entry that has been applied to the rows.
    pub fn set_applied(&mut self, applied: Bytes) {
        self.memtables.applied = Some(applied);
    }

    /// Starts a checkpoint by making the current memtable (the row changes in memory) read-only.
    /// Later writes go to a new memtable.
    ///
    /// Returns `None` if another checkpoint is pending, or if a snapshot is being written or
    /// installed.
    pub fn freeze(&mut self) -> Option<PendingCheckpoint> {
        self.memtables.freeze()
    }

    /// Calls `write` with two arguments: the writable memtable, and the change to `key`, if any, in
    /// the older memtable that is waiting to be written to disk.
    fn with_active_memtable(
        &mut self,
        key: &[u8],
        write: impl FnOnce(&mut Memtable, Option<&MemtableEntry>),
    ) {
        let memtables = &mut *self.memtables;
        let frozen_change = memtables.frozen.as_ref().and_then(|frozen| frozen.memtable.get(key));
        write(&mut memtables.active, frozen_change);
    }
}

impl RowsRead for GroupWriteGuard<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        get(&self.store, &self.memtables, key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        scan(&self.store, &self.memtables, from, to, limit)
    }
}

impl RowsWrite for GroupWriteGuard<'_> {
    /// Sets the row `key` to `value`.
    ///
    /// # Panics
    /// Panics if the key or value exceeds its size limit, because no replica could write such a row
    /// to disk.
    fn put(&mut self, key: &[u8], value: Bytes) {
        assert_size_limits(key, &value);
        let memtables = &mut *self.memtables;
        // Look up the key in the older, read-only memtable only if that memtable contains
        // deletions. `Memtable::put` uses the result only to check whether the key was deleted.
        let frozen_with_deletes =
            memtables.frozen.as_ref().filter(|frozen| frozen.memtable.may_have_tombstones());
        memtables.active.put(
            key,
            value,
            frozen_with_deletes.and_then(|frozen| frozen.memtable.get(key)),
        );
    }

    /// Inserts a row that the caller guarantees does not exist yet.
    ///
    /// # Panics
    /// Panics if the key or value exceeds its size limit. Debug builds also panic if the row
    /// exists.
    fn put_new(&mut self, key: &[u8], value: Bytes) {
        assert_size_limits(key, &value);
        debug_assert!(!matches!(self.get(key), Ok(Some(_))), "put_new called for an existing key");
        self.with_active_memtable(key, |active, frozen_change| {
            active.put_new(key, value, frozen_change)
        });
    }

    fn delete(&mut self, key: &[u8]) {
        self.with_active_memtable(key, |active, frozen_change| active.delete(key, frozen_change));
    }

    fn take(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        if let Some(taken) = self.memtables.active.take(key) {
            return Ok(taken);
        }
        let value = get_from_frozen_or_store(&self.store, &self.memtables, key)?;
        if value.is_some() {
            self.delete(key);
        }
        Ok(value)
    }
}

fn assert_size_limits(key: &[u8], value: &[u8]) {
    let max_key_bytes = MAX_KEY_BYTES - PREFIX_BYTES;
    assert!(
        key.len() <= max_key_bytes,
        "row key of {} bytes exceeds the limit of {max_key_bytes} bytes",
        key.len()
    );
    assert!(
        value.len() <= MAX_VALUE_BYTES,
        "value of {} bytes exceeds {MAX_VALUE_BYTES}",
        value.len()
    );
}

fn get(
    store: &StoreReader<'_>,
    memtables: &MemtableSet,
    key: &[u8],
) -> Result<Option<Bytes>, Error> {
    if let Some(change) = memtables.active.get(key) {
        return Ok(change.value().cloned());
    }
    get_from_frozen_or_store(store, memtables, key)
}

/// Looks up `key` in the read-only memtable of a pending checkpoint. If the key is not there, looks
/// it up in the state store.
fn get_from_frozen_or_store(
    store: &StoreReader<'_>,
    memtables: &MemtableSet,
    key: &[u8],
) -> Result<Option<Bytes>, Error> {
    if let Some(change) = memtables.frozen.as_ref().and_then(|frozen| frozen.memtable.get(key)) {
        return Ok(change.value().cloned());
    }
    store.get(&memtables.generation.key(key))
}

fn scan(
    store: &StoreReader<'_>,
    memtables: &MemtableSet,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let mut rows = Vec::new();
    if from >= to || limit == 0 {
        return Ok(rows);
    }
    let frozen = memtables.frozen.as_ref().map(|frozen| frozen.memtable.range(from, to));
    let active = memtables.active.range(from, to);
    // If both memtables have a change for a key, the change in the active memtable wins.
    let changes = active.merge_join_by(frozen.unwrap_or_default(), |a, b| a.0.cmp(b.0));
    let mut changes = changes.map(EitherOrBoth::into_left).peekable();
    let mut stored = StoreCursor::new(store, memtables, from, to, limit);
    while rows.len() < limit {
        let stored_key = stored.peek_key()?;
        let use_memtable = match (changes.peek(), &stored_key) {
            (None, None) => break,
            (Some((memtable_key, _)), Some(stored_key)) => memtable_key[..] <= stored_key[..],
            (memtable_key, _) => memtable_key.is_some(),
        };
        if !use_memtable {
            rows.extend(stored.pop());
        } else if let Some((key, change)) = changes.next() {
            if stored_key.as_deref() == Some(&key[..]) {
                stored.pop();
            }
            let value = change.value();
            rows.extend(value.map(|value| (Bytes::copy_from_slice(key), value.clone())));
        }
    }
    Ok(rows)
}

/// A cursor over the store's rows in a key range, which fetches them in batches.
struct StoreCursor<'a> {
    store: &'a StoreReader<'a>,
    from: Bytes,
    to: Bytes,
    batch_rows: usize,
    batch: VecDeque<(Bytes, Bytes)>,
    is_exhausted: bool,
}

impl<'a> StoreCursor<'a> {
    fn new(
        store: &'a StoreReader<'a>,
        memtables: &'a MemtableSet,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Self {
        Self {
            store,
            from: memtables.generation.key(from),
            to: memtables.generation.key(to),
            batch_rows: limit.min(MAX_SCAN_BATCH_ROWS),
            batch: VecDeque::new(),
            is_exhausted: false,
        }
    }

    /// Returns the key of the next row without consuming it. The key has no generation prefix.
    fn peek_key(&mut self) -> Result<Option<Bytes>, Error> {
        if self.batch.is_empty() && !self.is_exhausted {
            self.fetch_batch()?;
        }
        Ok(self.batch.front().map(|(key, _)| key.slice(PREFIX_BYTES..)))
    }

    /// Removes and returns the row that the last call to `peek_key` showed.
    fn pop(&mut self) -> Option<(Bytes, Bytes)> {
        self.batch.pop_front().map(|(key, value)| (key.slice(PREFIX_BYTES..), value))
    }

    fn fetch_batch(&mut self) -> Result<(), Error> {
        let rows = self.store.scan(&self.from, &self.to, self.batch_rows)?;
        self.is_exhausted = rows.len() < self.batch_rows;
        if let Some((last, _)) = rows.last() {
            self.from = successor(last);
        }
        // Another batch is needed only if a memtable has deleted some of these rows, and it may
        // have deleted many more.
        self.batch_rows = (2 * self.batch_rows).min(MAX_SCAN_BATCH_ROWS);
        self.batch = rows.into();
        Ok(())
    }
}
