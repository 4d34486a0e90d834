//! Reading all rows of a group slowly, while checkpoints go on, and comparing them with the digest.
//!
//! The scrub goes through the keys in order and adds up what it reads. A checkpoint that changes a
//! row behind the scrub changes the scrub's sum by as much as the group's; one that changes a row
//! before it is read later. So at the end the two must be the same, however long it took.

use bytes::Bytes;

use super::{
    digest::Digest,
    keys::{PREFIX_BYTES, successor},
};

/// A scrub of a group's rows that is under way.
#[derive(Clone, Debug, Default)]
pub(super) struct RowScrub {
    /// The group's own keys below this were read.
    next_key: Bytes,
    /// The digest of the rows below it as they are now.
    digest: Digest,
}

impl RowScrub {
    /// The group's own key at which reading goes on.
    pub(super) fn next_key(&self) -> &Bytes {
        &self.next_key
    }

    /// The digest of what was read, as it is now.
    pub(super) fn digest(&self) -> Digest {
        self.digest
    }

    /// Takes in the rows of the store that follow. Answers their bytes.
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

    /// A checkpoint changes a row.
    pub(super) fn on_row_changed(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        if *key < *self.next_key {
            self.digest.update(key, old, new);
        }
    }
}
