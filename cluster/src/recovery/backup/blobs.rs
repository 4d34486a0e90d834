//! Finds the blobs that a backup needs, and restores them.

use heliograph_storage::{
    BlobId, BlobStore, Checksum, Error, GroupId, RowsWrite, checksum_of, compute_root_checksum,
};

use super::error::{RestoreError, corrupt_error, map_storage_error};
use crate::machine::{
    BlobOwner, Command, CommandBatch, Ownership, ShardConfig, ShardStateMachine,
    blobs::{blob_id, decode_entry, list_blobs, next_id, remove_missing},
};

/// Number of blob rows read per scan.
const PAGE_SIZE: usize = 128;

/// A blob that a shard's snapshot references.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReferencedBlob {
    /// The blob's id within its group.
    pub id: BlobId,
    /// The number of chunks in the blob.
    pub chunk_count: u32,
    /// The root checksum over all chunks, from `heliograph_storage::compute_root_checksum`.
    pub root: Checksum,
}

impl ReferencedBlob {
    /// Decodes a shard's row as a reference to a blob. Returns `None` for other kinds of rows, and
    /// for a blob that an operator has accepted as permanently lost.
    pub fn from_row(key: &[u8], value: &[u8]) -> Option<Self> {
        let (id, row) = decode_entry(key, value).filter(|(_, row)| !row.is_written_off())?;
        Some(Self { id, chunk_count: row.chunk_count(), root: row.root })
    }
}

/// Copies a shard's blobs from the backup to the node's blob store. `expected` is the number of
/// blobs that the backup must contain for this shard.
///
/// A message may have been acknowledged or may have expired while the backup was taken. The backup
/// then lacks that message's blob, so this function removes the message from the shard.
pub(crate) fn restore_blobs(
    group: GroupId,
    rows: &mut impl RowsWrite,
    limits: ShardConfig,
    expected: u64,
    (source, target): (Option<&dyn BlobStore>, &dyn BlobStore),
) -> Result<(), RestoreError> {
    let (mut next, mut restored, mut orphaned) = (blob_id(0, 0), 0, Vec::new());
    let ownership = Ownership::read(rows).map_err(map_storage_error(group))?;
    loop {
        let page = list_blobs(rows, next, PAGE_SIZE).map_err(map_storage_error(group))?;
        let Some((last, _)) = page.last() else { break };
        next = next_id(*last);
        // Skip blobs that an operator has accepted as permanently lost. Their rows and messages are
        // kept, so that the recipient still learns of the loss.
        for (blob, row) in page.into_iter().filter(|(_, row)| !row.is_written_off()) {
            let is_in_backup = source.is_some_and(|source| {
                source.root_checksum(group, blob, row.chunk_count()).is_some()
            });
            if !is_in_backup {
                for holder in &row.owners {
                    match *holder {
                        // After a split, the other shard restores this message or entity.
                        _ if !holder.is_owned(&ownership) => remove_missing(rows, blob),
                        BlobOwner::Message(mailbox, priority, seq) => {
                            orphaned.push((mailbox, (priority, seq)))
                        }
                        // The backup lacks this blob because it was deleted before the backup
                        // finished. Remove the shard's record of the blob. An entity that
                        // referenced the blob, such as an upload, handles its absence itself.
                        BlobOwner::EntityRow(..) => remove_missing(rows, blob),
                    }
                }
                continue;
            }
            let copied =
                source.map(|source| copy_blob(group, blob, row.chunk_count(), source, target));
            if copied.transpose().map_err(map_storage_error(group))?.flatten() != Some(row.root) {
                return Err(corrupt_error(group, "a blob does not match its BLAKE3 checksum"));
            }
            restored += 1;
        }
    }
    if restored != expected {
        return Err(corrupt_error(group, "some blobs are missing"));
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

/// Copies a blob's chunks and returns their root checksum, or `None` if a chunk cannot be read.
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
