//! The effect of a shard split on entity rows: which rows the cleanup deletes, and where the
//! secondary indexes are stored.

use bytes::Bytes;
use heliograph_cluster_api::entities::index::{self, IndexId};
use heliograph_storage::{self as storage, RowsWrite};

use super::{EntityAddress, layout, outbox::Outbox, rows::DeadLetterRow};
use crate::{
    machine::{Ownership, quota::ledger::Ledger, rows as shard_rows},
    model::Slot,
};

/// The shard-wide entity rows that belong to individual entities.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EntityRows {
    Inboxes,
    DeadLetters,
    DueIndex,
}

impl EntityRows {
    /// Returns the start and end keys of these rows.
    pub(crate) fn range(self) -> (Vec<u8>, Vec<u8>) {
        match self {
            Self::Inboxes => (layout::inbox_from(0), layout::inbox_end()),
            Self::DeadLetters => (layout::dead_letter(0), layout::dead_letter_end()),
            Self::DueIndex => (layout::due_from(0), layout::due_end()),
        }
    }

    /// Deletes the rows of `page` that belong to another shard, and updates the counters.
    pub(crate) fn clean_up(
        self,
        target: &mut dyn RowsWrite,
        ledger: &mut Ledger,
        ownership: &Ownership,
        page: &[(Bytes, Bytes)],
    ) -> Result<(), storage::Error> {
        let mut outbox = Outbox::load(target)?;
        for (key, value) in page {
            match self {
                Self::Inboxes => {
                    let (entity, _) =
                        layout::parse_inbox(key).ok_or(shard_rows::corruption("inbox key"))?;
                    if !ownership.owns(entity.slot) {
                        outbox.take_inbox(target, key)?;
                    }
                }
                Self::DeadLetters => {
                    let row: DeadLetterRow = shard_rows::decode(value)?;
                    if !ownership.owns(row.entity.slot) {
                        target.delete(key);
                        *outbox.counts.dead_letters_mut(row.reason) -= 1;
                    }
                }
                Self::DueIndex => {
                    let parsed = layout::parse_due_slot(key).zip(layout::parse_due(key));
                    let (slot, (.., kind)) =
                        parsed.ok_or(shard_rows::corruption("due index key"))?;
                    if !ownership.owns(slot) {
                        target.delete(key);
                        if kind == layout::DueKind::IdempotencyKey {
                            outbox.counts.idempotency_keys -= 1;
                        }
                    }
                }
            }
        }
        outbox.write_counts(target, ledger)
    }
}

/// Returns whether the shard needs a row of a secondary index, or `None` for any other row.
pub(crate) fn keeps_index_row(ownership: &Ownership, key: &[u8], value: &Bytes) -> Option<bool> {
    let key = layout::parse_index_row(key)?;
    Some(index::filter_row(key, value.clone(), |entity| ownership.owns_entity(entity)).is_some())
}

/// Returns the address at which clients currently read and watch an index. Returns `None` if
/// `index` is not an index, or if the shard never took part in a split.
pub(crate) fn current_index(ownership: &Ownership, index: &EntityAddress) -> Option<EntityAddress> {
    let (row, IndexId { kind, .. }) = (ownership.0.as_ref()?, IndexId::parse(&index.id)?);
    let id = IndexId { kind, shard: row.shard.0, end_slot: Some(row.slots.end) }.entity_id();
    Some(EntityAddress { slot: Slot(row.slots.start), id })
}

/// Returns the address at which an index is stored, which a split does not change. Returns `None`
/// if `index` is not an index, or if the shard never took part in a split.
pub(super) fn stored_index(ownership: &Ownership, index: &EntityAddress) -> Option<EntityAddress> {
    let (row, IndexId { kind, .. }) = (ownership.0.as_ref()?, IndexId::parse(&index.id)?);
    Some(EntityAddress { slot: row.index_slot, id: index::entity_id(kind, row.original_shard.0) })
}
