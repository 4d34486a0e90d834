//! The `StateStore` trait: durable ordered rows with atomic batches.

use bytes::Bytes;

use super::keys::MAX_KEY_BYTES;
use crate::{Error, StoreHealth, error::check_size, rows::MAX_VALUE_BYTES};

/// Maximum total size of the keys and values in a batch. Each checkpoint is one batch, but
/// memtables are limited to tens of MiB, so only a bug can reach this.
pub const MAX_BATCH_BYTES: usize = 256 * 1024 * 1024;

/// The sources from which a read may get its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// From the caches if possible, and otherwise from the disk.
    Blocking,
    /// Only from the caches of the store and the operating system. If the data is not there, the
    /// read fails with [`Error::WouldBlock`].
    NonBlocking,
    /// From the files, without using or filling the store's cache. For verification and long scans.
    Disk,
}

/// A durable, ordered key-value store. Methods block unless they are given
/// [`ReadMode::NonBlocking`], so calls that may hit the disk must run outside async threads.
pub trait StateStore: Send + Sync + 'static {
    /// Returns the value stored at `key`, if any.
    fn get_with(&self, key: &[u8], mode: ReadMode) -> Result<Option<Bytes>, Error>;

    /// Calls [`Self::get_with`] with [`ReadMode::Blocking`].
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.get_with(key, ReadMode::Blocking)
    }

    /// Returns the values at `keys` in the same order, with [`ReadMode::Disk`]. Consecutive keys in
    /// the same page share one read.
    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        keys.iter().map(|key| self.get_with(key, ReadMode::Disk)).collect()
    }

    /// Returns up to `limit` rows with `from <= key < to`, in ascending key order. `range` is
    /// `(from, to)`.
    fn scan_with(
        &self,
        range: (&[u8], &[u8]),
        limit: usize,
        mode: ReadMode,
    ) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// Calls [`Self::scan_with`] with [`ReadMode::Disk`].
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.scan_with((from, to), limit, ReadMode::Disk)
    }

    /// Returns up to `limit` keys with `from <= key < to`, in ascending order. Values are not read,
    /// so this can be used to delete corrupt rows.
    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error>;

    /// Durably applies a batch of puts (`Some`) and deletes (`None`). If a key occurs several
    /// times, its last change wins.
    ///
    /// After a crash, the store has either the whole batch or none of it. Concurrent reads may see
    /// part of the batch. Users of `GroupState` do not notice this, because it serves these rows
    /// from memory until the commit finishes.
    ///
    /// # Errors
    /// After any error other than [`Error::TooLarge`], the store rejects all writes. Whether the
    /// batch was persisted is unknown until the store is reopened.
    fn commit(&self, batch: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Error>;

    /// Marks the store as corrupt, so that it rejects all commits and is rebuilt when reopened.
    /// Reads that detect corruption do this automatically.
    fn mark_failed(&self, error: &Error);

    /// Sets how many bytes of deleted data the store may keep on disk, and runs one step of
    /// compaction if it has more. The store may always keep 25% of the size of its live data.
    ///
    /// A failure is reported by [`Self::health`].
    fn limit_garbage(&self, _max_bytes: u64) {}

    /// Returns the store's disk usage in bytes.
    fn disk_bytes(&self) -> u64;

    /// Returns whether the store still accepts commits.
    fn health(&self) -> StoreHealth;
}

/// Checks a batch against the key, value and total size limits.
pub(super) fn check_batch(batch: &[(Bytes, Option<Bytes>)]) -> Result<(), Error> {
    let mut bytes = 0;
    for (key, value) in batch {
        let value_bytes = value.as_ref().map_or(0, Bytes::len);
        check_size(key.len(), MAX_KEY_BYTES)?;
        check_size(value_bytes, MAX_VALUE_BYTES)?;
        bytes += key.len() + value_bytes;
    }
    check_size(bytes, MAX_BATCH_BYTES)
}
