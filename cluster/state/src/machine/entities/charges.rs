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

/// The disk space that a change needs on behalf of one owner, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteCost {
    /// The cost of all rows, blobs and messages that the owner writes.
    pub total: u64,
    /// The part of `total` that the owner's reserve would pay. It excludes what is stored already.
    pub reserve: u64,
}

impl From<u64> for WriteCost {
    fn from(cost: u64) -> Self {
        Self { total: cost, reserve: cost }
    }
}

/// Returns the disk space that a change needs on behalf of each owner. The change's own payer needs
/// none if the change deletes more than it writes.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn change_costs(
    source: &dyn RowsRead,
    change: &EntityChange,
) -> Result<Vec<(StorageOwner, WriteCost)>, storage::Error> {
    let mut costs: Vec<(StorageOwner, WriteCost)> = Vec::new();
    let mut add = |owner, total, reserve| match costs.iter_mut().find(|(it, _)| *it == owner) {
        Some((_, cost)) => {
            (cost.total, cost.reserve) = (cost.total + total, cost.reserve + reserve)
        }
        None => costs.push((owner, WriteCost { total, reserve })),
    };
    let (mut written, mut deleted) = (0, 0);
    for RowWrite { key, cost, file_bytes, payer } in data_writes(change) {
        let Some(Payer { owner, .. }) = payer.or(change.payer) else { continue };
        let previous = rows::read_charge(source, &key)?;
        let Some(cost) = cost.map(|cost| cost + file_bytes.map_or(0, blob_cost)) else {
            deleted += previous.map_or(0, |old| old.disk_bytes);
            continue;
        };
        let is_covered = |old: &Charge| {
            old.payer == Payer { owner, uses_reserve: true } || keeps_payer(*old, owner, cost)
        };
        let covered = previous.filter(is_covered).map_or(0, |old| old.disk_bytes);
        add(owner, cost, cost.saturating_sub(covered));
        written += if payer.is_none() { cost } else { 0 };
    }
    if let Some(Payer { owner, .. }) = change.payer {
        let messages = change.messages.iter().map(|(_, message)| match message {
            RoutedMessage::Mailbox(notice) if notice.payer.is_none() => 0,
            _ => row_cost(message.content_bytes()),
        });
        let cost =
            messages.sum::<u64>() + response_write(change).and_then(|it| it.cost).unwrap_or(0);
        add(owner, cost, cost);
        costs.retain(|(other, cost)| cost.total > 0 && (*other != owner || deleted <= written));
    }
    Ok(costs)
}

/// Returns `true` if a row keeps its payer when `writer` overwrites it from its reserve. A reserve
/// is too small to take over the rows that a whole group shares.
fn keeps_payer(old: Charge, writer: StorageOwner, cost: u64) -> bool {
    !old.payer.uses_reserve && (old.payer.owner != writer || cost <= old.disk_bytes)
}

/// Updates the ledger for a change that had the given outcome.
pub(crate) fn charge_change(
    target: &mut dyn RowsWrite,
    ledger: &mut Ledger,
    change: &EntityChange,
    outcome: &EntityOutcome,
) -> Result<(), storage::Error> {
    let has_written = match outcome {
        EntityOutcome::Change(CommitOutcome::Applied) => change.response.is_some(),
        EntityOutcome::Change(CommitOutcome::OutOfBounds) => false,
        _ => return Ok(()),
    };
    let forgotten = change.forgotten_requests.iter();
    let forgotten =
        forgotten.map(|key| RowWrite::new(layout::idempotency(&change.entity, *key), None, None));
    let writes = data_writes(change).chain(forgotten).filter(|_| has_written);
    for write in writes.chain(response_write(change)) {
        ledger.update_row_charge(target, &write.key, |previous| {
            let (payer, file_bytes) = match (previous, write.file_bytes) {
                // An overwritten row keeps its blob, and the uploader continues to pay for it.
                (Some(old), None) if old.file_bytes > 0 => (old.payer, old.file_bytes),
                (_, bytes) => {
                    let (writer, cost) = (write.payer.or(change.payer), write.cost?);
                    let kept = previous.filter(|old| {
                        // A background task must not hide a row from the deletion of its owner.
                        let writer = writer.filter(|it| it.owner != StorageOwner::UNATTRIBUTED);
                        writer.is_none_or(|it| it.uses_reserve && keeps_payer(*old, it.owner, cost))
                    });
                    (kept.map(|old| old.payer).or(writer)?, bytes.unwrap_or(0))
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
