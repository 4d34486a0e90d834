//! Incrementally verifies a group's rows against its digest while checkpoints continue.
//!
//! The scrub hashes rows in key order. When a checkpoint changes a row that was already scanned, it
//! updates both the scrub's digest and the group's. Other changed rows are scanned later. The two
//! digests must therefore match at the end, however long the scrub takes.

use bytes::Bytes;

use super::{
    digest::Digest,
    keys::{PREFIX_BYTES, successor},
};

/// State of a scrub in progress over one group's rows.
#[derive(Clone, Debug, Default)]
pub(super) struct RowScrub {
    /// All keys below this one have been scanned. It has no generation prefix.
    next_key: Bytes,
    /// Digest of the current values of all rows below `next_key`.
    digest: Digest,
}

impl RowScrub {
    /// Returns the key at which the scan continues, without the generation prefix.
    pub(super) fn next_key(&self) -> &Bytes {
        &self.next_key
    }

    /// Returns the digest of the rows scanned so far.
    pub(super) fn digest(&self) -> Digest {
        self.digest
    }

    /// Adds the next scanned rows to the digest and returns their size in bytes.
    pub(super) fn add_rows(&mut self, rows: &[(Bytes, Bytes)]) -> u64 {
        let mut bytes = 0;
        for (key, value) in rows {
            self.digest.add(&key[PREFIX_BYTES..], value);
            bytes += (key.len() + value.len()) as u64;
        }
        if let Some((last, _)) = rows.last() {
            self.next_key = successor(&last[PREFIX_BYTES..]);
        }
        bytes
    }

    /// Updates the digest when a checkpoint changes a row that was already scanned.
    pub(super) fn on_row_changed(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        if *key < *self.next_key {
            self.digest.update(key, old, new);
        }
    }
}
