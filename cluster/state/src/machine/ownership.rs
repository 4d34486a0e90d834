//! The slots that a shard owns after a split.
//!
//! A split deletes nothing at first, so a shard can hold rows of slots that it does not own. Code
//! that scans a whole shard must skip those rows.

use std::ops::Range;

use bytes::Bytes;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::rows::{self, layout};
use crate::model::{EntityKey, RoutingHasher, ShardId, Slot};

/// Approximate encoded size of the ownership row, in bytes.
const ROW_BYTES: usize = 128;

/// The slots that a shard owns. A shard that never took part in a split owns all of its rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ownership(pub(super) Option<OwnershipRow>);

/// The stored state of a shard that took part in a split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwnershipRow {
    pub(super) shard: ShardId,
    pub(super) slots: Range<u16>,
    /// The shard that owned these slots before any split.
    pub(super) original_shard: ShardId,
    /// The first slot of `original_shard`. The secondary indexes stay in this slot.
    pub(super) index_slot: Slot,
    pub(super) hasher: RoutingHasher,
    /// The number of the key range that the cleanup is scanning, and the next key to examine.
    /// `None` once the cleanup is complete.
    pub(super) cleanup: Option<(u8, Bytes)>,
}

impl Ownership {
    /// Reads a shard's ownership.
    ///
    /// # Errors
    /// Returns a storage error if the row is unreadable or corrupt.
    pub fn read(source: &dyn RowsRead) -> Result<Self, storage::Error> {
        rows::read(source, &layout::ownership()).map(Self)
    }

    /// Decodes a key-value pair as the ownership row. Returns `None` for any other row.
    pub fn from_row(key: &[u8], value: &[u8]) -> Option<Self> {
        (key == layout::ownership()).then(|| rows::decode(value).ok())?.map(|row| Self(Some(row)))
    }

    /// Returns the shard's slots, or `None` if the shard never took part in a split.
    pub fn slots(&self) -> Option<Range<u16>> {
        self.0.as_ref().map(|row| row.slots.clone())
    }

    /// Returns `false` if a split has assigned the slot to another shard.
    pub fn owns(&self, slot: Slot) -> bool {
        self.0.as_ref().is_none_or(|row| row.slots.contains(&slot.0))
    }

    /// Returns `false` if the key belongs to a device, API key or message of another shard.
    pub fn owns_row(&self, key: &[u8]) -> bool {
        self.0.is_none() || layout::row_slot(key).is_none_or(|slot| self.owns(slot))
    }

    pub(super) fn owns_entity(&self, key: &EntityKey) -> bool {
        self.0.as_ref().is_none_or(|row| self.owns(row.hasher.slot(key)))
    }

    /// Returns the shard's id if a split created the shard.
    pub(super) fn child_shard(&self) -> Option<u16> {
        self.0.as_ref().filter(|row| row.shard != row.original_shard).map(|row| row.shard.0)
    }

    pub(super) fn write(&self, target: &mut dyn RowsWrite) {
        if let Some(row) = &self.0 {
            target.put(&layout::ownership(), rows::encode(row, ROW_BYTES));
        }
    }
}

rows::stored_rows!(ownership: OwnershipRow);
