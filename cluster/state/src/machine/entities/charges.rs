//! Charges the rows, blobs and idempotency keys of entities to their owners.
//!
//! Each row has its own charge, because several users can write to one entity.

use heliograph_cluster_api::{
    entities::{ChangeCause, CommitOutcome},
    storage::StorageOwner,
};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{EntityChange, EntityOutcome, RoutedMessage, layout};
use crate::machine::{Charge, Payer, blob_cost, quota::ledger::Ledger, row_cost, rows};

/// Maximum encoded size of a counter, in bytes.
const COUNTER_BYTES: usize = 10;

/// One row that a change writes or deletes.
struct RowWrite {
    key: Vec<u8>,
    /// The cost of the row without its blob, or `None` if the row is deleted.
    cost: Option<u64>,
    /// The size of the blob that the change attaches to the row.
    file_bytes: Option<u64>,
    /// The payer of the row, if it is not the payer of the change.
    payer: Option<Payer>,
}

impl RowWrite {
    fn new(key: Vec<u8>, value_bytes: Option<usize>, file_bytes: Option<u64>) -> Self {
        // The key is stored a second time in the charge row.
        let cost = value_bytes.map(|bytes| row_cost(2 * key.len() + bytes));
        Self { key, cost, file_bytes, payer: None }
    }
}

/// Returns the disk space that a change needs, or 0 if it deletes at least as much as it writes.
/// The result excludes [`other_owners_costs`].
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn change_cost(
    source: &(impl RowsRead + ?Sized),
    change: &EntityChange,
) -> Result<u64, storage::Error> {
    let messages =
        change.messages.iter().filter(|(_, message)| other_owner(change, message).is_none());
    let messages = messages.map(|(_, message)| row_cost(message.content_bytes()));
    let (mut written, mut deleted) = (0, 0);
    for RowWrite { key, cost, file_bytes, payer } in data_writes(change) {
        match cost {
            Some(_) if payer.is_some() => {}
            Some(cost) => written += cost + file_bytes.map_or(0, blob_cost),
            None => deleted += rows::read_charge(source, &key)?.map_or(0, |old| old.disk_bytes),
        }
    }
    if deleted > written {
        return Ok(0);
    }
    let response = response_write(change).and_then(|write| write.cost).unwrap_or(0);
    Ok(written + response + messages.sum::<u64>())
}

/// Returns the disk space that a change needs on behalf of each owner other than its payer.
pub fn other_owners_costs(change: &EntityChange) -> Vec<(StorageOwner, u64)> {
    let rows = data_writes(change).filter_map(|write| {
        Some((write.payer?.owner, write.cost? + write.file_bytes.map_or(0, blob_cost)))
    });
    let messages = change.messages.iter().filter_map(|(_, message)| {
        Some((other_owner(change, message)?, row_cost(message.content_bytes())))
    });
    let mut costs: Vec<(StorageOwner, u64)> = Vec::new();
    for (owner, cost) in rows.chain(messages) {
        match costs.iter_mut().find(|(other, _)| *other == owner) {
            Some((_, total)) => *total += cost,
            None => costs.push((owner, cost)),
        }
    }
    costs
}

/// Returns the owner of a message, if it is not the payer of the change.
fn other_owner(change: &EntityChange, message: &RoutedMessage) -> Option<StorageOwner> {
    let RoutedMessage::Mailbox(enqueue) = message else { return None };
    let owner = enqueue.payer?.owner;
    change.payer.is_none_or(|payer| payer.owner != owner).then_some(owner)
}

/// Updates the ledger for a change that had the given outcome.
pub(crate) fn charge_change(
    target: &mut (impl RowsWrite + ?Sized),
    ledger: &mut Ledger,
    change: &EntityChange,
    outcome: &EntityOutcome,
) -> Result<(), storage::Error> {
    let has_written = match outcome {
        EntityOutcome::Change(CommitOutcome::Applied) => change.response.is_some(),
        EntityOutcome::Change(CommitOutcome::OutOfBounds) => false,
        _ => return Ok(()),
    };
    for write in data_writes(change).filter(|_| has_written).chain(response_write(change)) {
        ledger.update_row_charge(target, &write.key, |previous| {
            let (payer, file_bytes) = match (previous, write.file_bytes) {
                // An overwritten row keeps its blob, and the uploader continues to pay for it.
                (Some(old), None) if old.file_bytes > 0 => (old.payer, old.file_bytes),
                (_, bytes) => {
                    let payer = write.payer.or(change.payer).or(previous.map(|old| old.payer))?;
                    (payer, bytes.unwrap_or(0))
                }
            };
            Some(Charge { file_bytes, ..Charge::new(payer, write.cost? + blob_cost(file_bytes)) })
        })?;
    }
    Ok(())
}

fn data_writes(change: &EntityChange) -> impl Iterator<Item = RowWrite> {
    let rows = change.rows.iter().map(|(key, value)| (key, value.as_ref().map(bytes::Bytes::len)));
    let counters = change.increments.iter().map(|increment| (&increment.key, Some(COUNTER_BYTES)));
    rows.chain(counters).map(|(key, value_bytes)| {
        let blob = change.blobs.iter().find(|(row, _)| row == key);
        let file_bytes = blob.map(|(_, uploaded)| uploaded.blob.bytes);
        let write = RowWrite::new(layout::row(&change.entity, key), value_bytes, file_bytes);
        RowWrite { payer: change.row_payers.get(key).copied(), ..write }
    })
}

/// Returns the row that stores the change's response under its idempotency key.
fn response_write(change: &EntityChange) -> Option<RowWrite> {
    let ChangeCause::Request(key) = change.cause else { return None };
    let bytes = change.response.as_ref()?.len();
    Some(RowWrite::new(layout::idempotency(&change.entity, key), Some(bytes), None))
}
