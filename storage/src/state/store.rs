//! The contract of the row store: durable ordered rows with atomic batches.

use bytes::Bytes;

use super::keys::{StoreKeyRange, successor};
use crate::{Error, StoreHealth};

/// The longest key, generation included. Keys are a slot, a row kind, a 16-byte hash and numbers:
/// far below this.
pub const MAX_KEY_BYTES: usize = 1024;

/// The largest value.
pub const MAX_VALUE_BYTES: usize = 64 * 1024;

/// The largest batch, keys and values together. A checkpoint is one batch; overlays are bounded to
/// tens of MiB by their owner, so that this is reached only by a broken bound.
pub const MAX_BATCH_BYTES: usize = 256 * 1024 * 1024;

/// What is at a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// A row with this value.
    Found(Bytes),
    /// No row, in all of this range around the key.
    Gap(StoreKeyRange),
}

impl Lookup {
    /// No row at `key`, nor between it and those of its neighbours that are known.
    pub(super) fn gap_between(prev: Option<&[u8]>, key: &[u8], next: Option<&[u8]>) -> Self {
        let from = prev.map_or_else(|| Bytes::copy_from_slice(key), successor);
        let to = next.map_or_else(|| successor(key), Bytes::copy_from_slice);
        Self::Gap(StoreKeyRange { from, to })
    }
}

/// Durable ordered rows. All calls block; call them off the async threads where they may touch
/// the disk.
pub trait StateStore: Send + Sync + 'static {
    /// The value at `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// The same, and where there is none, what the store has seen of the keys around it on its way.
    fn lookup(&self, key: &[u8]) -> Result<Lookup, Error>;

    /// The values at `keys`, in their order. Neighbours are read together where they follow each other.
    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    /// At most `limit` rows with `from <= key < to`, ascending.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error>;

    /// At most `limit` keys with `from <= key < to`, ascending. Their values are not looked at: so
    /// rows can be deleted that a read would refuse as damaged.
    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error>;

    /// Applies a batch of puts (`Some`) and deletes (`None`); durable when it returns `Ok`. A crash
    /// leaves all of it or nothing; a read meanwhile may see a part (the overlay above hides
    /// that). Of several changes of one key the last wins. After an error other than
    /// [`Error::TooLarge`] the store is fail-safe, and whether the batch is on disk is unknown
    /// until it is opened again.
    fn commit(&self, batch: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Error>;

    /// Takes note that rows are not those that were committed. The store takes no commit from then on:
    /// opening it again finds the same and rebuilds it. Reads that find such rows do this by themselves.
    fn mark_failed(&self, error: &Error);

    /// What the store takes on disk.
    fn disk_bytes(&self) -> u64;

    /// Whether the store still takes commits.
    fn health(&self) -> StoreHealth;
}

/// Refuses what exceeds the bounds, before anything is written.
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
