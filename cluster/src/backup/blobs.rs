//! The blobs of a backup.

use heliograph_storage::{
    BlobId, BlobStore, Checksum, Error, GroupId, RowsWrite, checksum_of, compute_root_checksum,
};

use super::restore::{RestoreError, corrupt_error, map_storage_error};
use crate::machine::{
    BlobOwner, Command, CommandBatch, ShardConfig, ShardStateMachine,
    blobs::{blob_id, decode_entry, list_blobs, next_id, remove_missing},
};

/// Rows of one look.
const PAGE_SIZE: usize = 128;

/// A blob that a copy of a shard names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferencedBlob {
    /// Its name in the group.
    pub id: BlobId,
    /// How many pieces it has.
    pub chunk_count: u32,
    /// What they are: see `heliograph_storage::compute_root_checksum`.
    pub root: Checksum,
}

impl ReferencedBlob {
    /// What a row of a shard says, if it is about a blob.
    pub fn from_row(key: &[u8], value: &[u8]) -> Option<Self> {
        let (id, row) = decode_entry(key, value).filter(|(_, row)| !row.is_written_off())?;
        Some(Self { id, chunk_count: row.chunk_count(), root: row.root })
    }
}

/// Brings the blobs along that the rows of a shard name, of which the backup has `expected`. Messages whose
/// blobs went while it was made had been acknowledged, or had expired: they go as well.
pub(super) fn restore_blobs(
    group: GroupId,
    rows: &mut impl RowsWrite,
    limits: ShardConfig,
    expected: u64,
    (source, target): (Option<&dyn BlobStore>, &dyn BlobStore),
) -> Result<(), RestoreError> {
    let (mut next, mut restored, mut orphaned) = (blob_id(0, 0), 0, Vec::new());
    loop {
        let page = list_blobs(rows, next, PAGE_SIZE).map_err(map_storage_error(group))?;
        let Some((last, _)) = page.last() else { break };
        next = next_id(*last);
        // A written-off blob keeps its row and its message, so that the recipient is still told.
        for (blob, row) in page.into_iter().filter(|(_, row)| !row.is_written_off()) {
            let is_in_backup = source.is_some_and(|source| {
                source.root_checksum(group, blob, row.chunk_count()).is_some()
            });
            if !is_in_backup {
                for holder in &row.owners {
                    match *holder {
                        BlobOwner::Message(mailbox, priority, seq) => {
                            orphaned.push((mailbox, (priority, seq)))
                        }
                        // The entity had let it go before the backup was done; what it says now is up to it. A copy
                        // for a linked device comes without its content.
                        BlobOwner::EntityRow(..) | BlobOwner::Outbox(..) => {
                            remove_missing(rows, blob)
                        }
                    }
                }
                continue;
            }
            let copied =
                source.map(|source| copy_blob(group, blob, row.chunk_count(), source, target));
            if copied.transpose().map_err(map_storage_error(group))?.flatten() != Some(row.root) {
                return Err(corrupt_error(group, "a blob is not what was written (BLAKE3)"));
            }
            restored += 1;
        }
    }
    if restored != expected {
        return Err(corrupt_error(group, "blobs are missing"));
    }
    let commands = orphaned.into_iter();
    let commands: Vec<_> = commands
        .map(|(mailbox, position)| Command::Acknowledge { mailbox, items: vec![position] })
        .collect();
    if !commands.is_empty() {
        let mut machine =
            ShardStateMachine::load(rows, limits).map_err(map_storage_error(group))?;
        let batch = CommandBatch { time_ms: machine.time_ms(), commands };
        let result = machine.apply_without_effects(rows, &batch).and_then(|()| machine.flush(rows));
        result.map_err(map_storage_error(group))?;
    }
    Ok(())
}

/// Copies the pieces of a blob; answers their root, or none where one cannot be read.
fn copy_blob(
    group: GroupId,
    blob: BlobId,
    chunk_count: u32,
    source: &dyn BlobStore,
    target: &dyn BlobStore,
) -> Result<Option<Checksum>, Error> {
    let mut checksums = Vec::new();
    for index in 0..chunk_count {
        let Some(chunk) = source.get(group, blob, index) else { return Ok(None) };
        checksums.push(checksum_of(blob, index, &chunk));
        target.put(group, blob, index, &chunk)?;
    }
    Ok(Some(compute_root_checksum(checksums)))
}
