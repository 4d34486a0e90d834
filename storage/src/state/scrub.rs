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
    /// The row key at which the background verification continues. All rows with lower keys have
    /// been verified. The key excludes the 4-byte prefix that the store adds.
    next_key: Bytes,
    /// Checksum of the rows that the background verification has already read, which are the rows
    /// below `next_key`. The checksum is updated if one of these rows changes later.
    digest: Digest,
}

impl RowScrub {
    /// Returns the row key at which the background verification continues. The key excludes the
    /// 4-byte prefix that the store adds.
    pub(super) fn next_key(&self) -> &Bytes {
        &self.next_key
    }

    /// Returns the checksum of the rows that the scrub has read so far.
    pub(super) fn digest(&self) -> Digest {
        self.digest
    }

    /// Adds the rows that the scrub has just read to its running checksum. Returns the size of
    /// these rows in bytes.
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

    /// Updates the scrub's running checksum when a checkpoint changes a row that the scrub has
    /// already read.
    pub(super) fn on_row_changed(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        if *key < *self.next_key {
            self.digest.update(key, old, new);
        }
    }
}
