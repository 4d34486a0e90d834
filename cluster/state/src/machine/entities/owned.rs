//! Finds entity rows by the owner in their charge rows.
//!
//! A cursor is the storage key at which the search continues. It starts with a slot, so it stays
//! valid after a split.

use bytes::Bytes;
use heliograph_cluster_api::entities::{Deletion, MAX_OWNED_ROWS, OwnedPage, OwnedRows};
use heliograph_storage::{self as storage, RowsRead};

use super::layout::{self, ChargedRow};
use crate::{
    machine::{
        Charge,
        rows::{
            self,
            pager::{MAX_PAGE_ROWS, successor_key},
        },
    },
    model::{SLOT_COUNT, Slot},
};

/// Returns the slot in which the search continues at `cursor`.
pub fn cursor_slot(cursor: &[u8]) -> Slot {
    Slot(cursor.first_chunk().map_or(0, |slot| u16::from_be_bytes(*slot).min(SLOT_COUNT - 1)))
}

/// Returns the cursor at the start of the slot after `slot`, if there is one.
pub fn next_slot(Slot(slot): Slot) -> Option<Bytes> {
    (slot + 1 < SLOT_COUNT).then(|| (slot + 1).to_be_bytes().to_vec().into())
}

/// Examines the next charge rows of one slot. Adds the rows that `deletion` selects to `page`, moves
/// the page's cursor, and returns the number of added rows.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn search(
    source: &dyn RowsRead,
    deletion: &Deletion,
    cursor: &[u8],
    page: &mut OwnedPage,
) -> Result<usize, storage::Error> {
    let slot = cursor_slot(cursor);
    let (from, to) = rows::layout::entity_charge_range(slot);
    let charges = source.scan(cursor.max(&from).min(&to), &to, MAX_PAGE_ROWS)?;
    page.next = match charges.get(MAX_PAGE_ROWS - 1) {
        Some((last, _)) => Some(successor_key(last).into()),
        None => next_slot(slot),
    };
    let mut found = 0;
    for (key, value) in charges {
        let shares: Vec<Charge> = rows::decode(&value)?;
        if !shares.first().is_some_and(|it| deletion.selects(it.payer.owner)) {
            continue;
        }
        let (entity, row) = layout::parse_charged(&rows::layout::charged_row(&key))
            .ok_or(rows::corruption("charge key"))?;
        let has_room = |last: &mut OwnedRows| {
            last.entity == entity && last.rows.len() + last.requests.len() < MAX_OWNED_ROWS
        };
        let last = page.entities.pop_if(has_room);
        let mut owned =
            last.unwrap_or(OwnedRows { entity, rows: Vec::new(), requests: Vec::new() });
        match row {
            ChargedRow::Data(key) => {
                owned.rows.push((key, shares.iter().map(|it| it.disk_bytes).sum()))
            }
            ChargedRow::Request(key) => owned.requests.push(key),
        }
        page.entities.push(owned);
        found += 1;
    }
    Ok(found)
}
