//! The `StateStore` trait: durable ordered rows with atomic batches.

use bytes::Bytes;

use super::keys::{MAX_KEY_BYTES, StoreKeyRange, successor};
use crate::{Error, StoreHealth, rows::MAX_VALUE_BYTES};

/// Maximum total size of the keys and values in a batch. Each checkpoint is one batch, but
/// memtables are limited to tens of MiB, so only a bug can reach this.
pub const MAX_BATCH_BYTES: usize = 256 * 1024 * 1024;

/// Result of looking up a key in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The row exists and has this value.
    Found(Bytes),
    /// The row does not exist. The store has no rows anywhere in this key range, which contains the
    /// requested key.
    Gap(StoreKeyRange),
}

impl Lookup {
    /// Returns the lookup result for a `key` that does not exist. The result is the empty key range
    /// between `prev` and `next`, the nearest existing keys. If one of them is unknown, the range
    /// extends only to `key` on that side.
    pub(super) fn gap_between(prev: Option<&[u8]>, key: &[u8], next: Option<&[u8]>) -> Self {
        let from = prev.map_or_else(|| Bytes::copy_from_slice(key), successor);
        let to = next.map_or_else(|| successor(key), Bytes::copy_from_slice);
        Self::Gap(StoreKeyRange { from, to })
    }
}

/// A durable, ordered key-value store. All methods block, so calls that may hit the disk must run
/// outside async threads.
pub trait StateStore: Send + Sync + 'static {
    /// Returns the value stored at `key`, if any.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns the value at `key` or, if it is absent, a surrounding key range that is known to be
    /// empty.
    fn lookup(&self, key: &[u8]) -> Result<Lookup, Error>;

    /// Returns the values at `keys` in the same order. Consecutive keys in the same page share one
    /// read.
    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    /// Returns up to `limit` rows with `from <= key < to`, in ascending key order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error>;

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

fn check_size(bytes: usize, max_bytes: usize) -> Result<(), Error> {
    if bytes > max_bytes {
        return Err(Error::TooLarge { bytes, max_bytes });
    }
    Ok(())
}
