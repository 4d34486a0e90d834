//! The ordered key-value interface that state machines read and write.

use std::{collections::BTreeMap, ops::Bound};

use bytes::Bytes;

use crate::Error;

/// Maximum size of a row's value in bytes.
pub const MAX_VALUE_BYTES: usize = 64 * 1024;

/// Read access to the rows of one group.
pub trait RowsRead {
    /// Returns the value stored at `key`, if any.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error>;

    /// Returns up to `limit` rows with `from <= key < to`, in ascending key order.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error>;
}

/// Write access to the rows of one group. Writes are immediately visible to reads.
pub trait RowsWrite: RowsRead {
    /// Sets `key` to `value` (≤ 64 KiB).
    fn put(&mut self, key: &[u8], value: Bytes);

    /// Inserts a key that the caller guarantees is absent, such as one with a new sequence number.
    ///
    /// If the row is deleted soon afterward, nothing is written to disk. [`RowsWrite::put`] cannot
    /// do this because an older row may exist. Debug builds panic if the key exists.
    fn put_new(&mut self, key: &[u8], value: Bytes) {
        debug_assert!(!matches!(self.get(key), Ok(Some(_))), "put_new called for an existing key");
        self.put(key, value);
    }

    /// Removes `key`.
    fn delete(&mut self, key: &[u8]);

    /// Removes `key` and returns its value. If the row is in memory, this needs one lookup instead
    /// of the two for [`RowsRead::get`] and [`RowsWrite::delete`].
    ///
    /// # Errors
    /// Returns an error if the row cannot be read. The row is not removed in that case.
    fn take(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error>;
}

/// Rows in memory, for running a state machine without a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryRows {
    rows: BTreeMap<Bytes, Bytes>,
}

impl MemoryRows {
    /// Returns an iterator over all rows in ascending key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.rows.iter()
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns `true` if there are no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }
}

impl RowsRead for MemoryRows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.rows.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if from >= to {
            return Ok(Vec::new());
        }
        let range = (Bound::Included(from), Bound::Excluded(to));
        let rows = self.rows.range::<[u8], _>(range).take(limit);
        Ok(rows.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

impl RowsWrite for MemoryRows {
    fn put(&mut self, key: &[u8], value: Bytes) {
        assert!(
            value.len() <= MAX_VALUE_BYTES,
            "row value of {} bytes exceeds the size limit",
            value.len()
        );
        self.rows.insert(Bytes::copy_from_slice(key), value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.rows.remove(key);
    }

    fn take(&mut self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(self.rows.remove(key))
    }
}
