//! The blobs of a backup.

use heliograph_storage::{
    BlobId, BlobStore, Checksum, Error, GroupId, RowsWrite, checksum_of, root_of,
};

use super::restore::{RestoreError, damaged, failed_with};
use crate::machine::{
    Command, CommandBatch, Holder, Limits, ShardMachine,
    blobs::{blob_id, entry, forget, held, next_id},
};

/// Rows of one look.
const PAGE: usize = 128;

/// A blob that a copy of a shard names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBlob {
    /// Its name in the group.
    pub id: BlobId,
    /// How many pieces it has.
    pub pieces: u32,
    /// What they are: see `heliograph_storage::root_of`.
    pub root: Checksum,
}

impl HeldBlob {
    /// What a row of a shard says, if it is about a blob.
    pub fn read(key: &[u8], value: &[u8]) -> Option<Self> {
        let (id, row) = entry(key, value).filter(|(_, row)| !row.is_written_off())?;
        Some(Self { id, pieces: row.pieces(), root: row.root })
    }
}

/// Brings the blobs along that the rows of a shard name, of which the backup has `expected`. Messages whose
/// blobs went while it was made had been acknowledged, or had expired: they go as well.
pub(super) fn bring(
    group: GroupId,
    rows: &mut impl RowsWrite,
    limits: Limits,
    expected: u64,
    (from, to): (Option<&dyn BlobStore>, &dyn BlobStore),
) -> Result<(), RestoreError> {
    let (mut next, mut brought, mut gone) = (blob_id(0, 0), 0, Vec::new());
    loop {
        let page = held(rows, next, PAGE).map_err(failed_with(group))?;
        let Some((last, _)) = page.last() else { break };
        next = next_id(*last);
        // A written-off blob keeps its row and its message, so that the recipient is still told.
        for (blob, row) in page.into_iter().filter(|(_, row)| !row.is_written_off()) {
            let is_there = from.is_some_and(|from| from.root(group, blob, row.pieces()).is_some());
            if !is_there {
                for holder in &row.holders {
                    match *holder {
                        Holder::Message(mailbox, priority, seq) => {
                            gone.push((mailbox, (priority, seq)))
                        }
                        // The entity had let it go before the backup was done; what it says now is up to it. A copy
                        // for a linked device comes without its content.
                        Holder::Row(..) | Holder::Sent(..) => forget(rows, blob),
                    }
                }
                continue;
            }
            let copied = from.map(|from| copy(group, blob, row.pieces(), from, to));
            if copied.transpose().map_err(failed_with(group))?.flatten() != Some(row.root) {
                return Err(damaged(group, "a blob is not what was written (BLAKE3)"));
            }
            brought += 1;
        }
    }
    if brought != expected {
        return Err(damaged(group, "blobs are missing"));
    }
    let commands = gone.into_iter();
    let commands: Vec<_> = commands
        .map(|(mailbox, place)| Command::Acknowledge { mailbox, items: vec![place] })
        .collect();
    if !commands.is_empty() {
        let mut machine = ShardMachine::load(rows, limits).map_err(failed_with(group))?;
        let batch = CommandBatch { time_ms: machine.time_ms(), commands };
        let done = machine.follow(rows, &batch).and_then(|()| machine.flush(rows));
        done.map_err(failed_with(group))?;
    }
    Ok(())
}

/// Copies the pieces of a blob; answers their root, or none where one cannot be read.
fn copy(
    group: GroupId,
    blob: BlobId,
    pieces: u32,
    from: &dyn BlobStore,
    to: &dyn BlobStore,
) -> Result<Option<Checksum>, Error> {
    let mut checksums = Vec::new();
    for index in 0..pieces {
        let Some(piece) = from.get(group, blob, index) else { return Ok(None) };
        checksums.push(checksum_of(blob, index, &piece));
        to.put(group, blob, index, &piece)?;
    }
    Ok(Some(root_of(checksums)))
}
