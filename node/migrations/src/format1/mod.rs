//! Converts the snapshots in a backup from format 1 to format 2.
//!
//! Both formats are frozen. This module therefore edits rows as MessagePack values and has its own
//! copy of each key and constant, so that no change to the live row types can change its result. A
//! row that no module mentions is the same in both formats.
//!
//! | Modules | Job |
//! |---|---|
//! | `survey` | Reads the backup once, and counts what cannot be converted |
//! | `shard`, `output` | Hold the state and the result of the second pass |
//! | `keys`, `values` | Parse keys and rows |
//! | `metadata`, `clock`, `ledger`, `mailboxes`, `entities` | Convert the rows of the cluster |
//! | `mosa`, `mesh`, `mosaic`, `operator` | Convert the rows and messages of entities |

mod clock;
mod entities;
mod keys;
mod ledger;
mod mailboxes;
mod mesh;
mod metadata;
mod mosa;
mod mosaic;
mod operator;
mod output;
mod shard;
mod survey;
#[cfg(test)]
mod tests;
mod values;

use std::sync::Arc;

use heliograph_storage::{BlobId, BlobStore, GroupId, SnapshotInfo, SnapshotStore, StateStore};
use rmpv::Value;

pub use self::survey::Losses;
pub(crate) use self::survey::Survey;
use self::{
    keys::{Key, kind},
    metadata::Topology,
    output::Output,
    shard::Shard,
    values::{Shape as _, array},
};

const METADATA_GROUP: GroupId = GroupId(0);
/// The size of each chunk of a blob, except for the last chunk.
const BLOB_CHUNK_BYTES: u64 = 1024 * 1024;

/// The reason why a snapshot cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RowError {
    #[error("a row does not have format 1")]
    Malformed,
    #[error(transparent)]
    Storage(#[from] heliograph_storage::Error),
}

type Result<T> = std::result::Result<T, RowError>;

/// One group of a backup.
pub(crate) struct Source<'a> {
    pub(crate) snapshots: &'a SnapshotStore,
    pub(crate) info: SnapshotInfo,
    pub(crate) blobs: Option<&'a dyn BlobStore>,
    /// Receives the size of each row that was read.
    pub(crate) on_progress: &'a dyn Fn(u64),
}

impl Source<'_> {
    fn for_each_row(&self, mut visit: impl FnMut(&[u8], &[u8]) -> Result<()>) -> Result<()> {
        let mut result = Ok(());
        self.snapshots.for_each_row(&self.info, &mut |key, row| {
            if result.is_ok() {
                result = visit(key, row);
                (self.on_progress)((key.len() + row.len()) as u64);
            }
        })?;
        result
    }

    /// Returns `true` if the manifest counts the blob that has this id and row.
    fn has_blob(&self, id: &[u8], row: &[u8]) -> Result<bool> {
        // bytes, root, owners
        let (blob, id) = (values::decode(row)?, id.try_into().map_err(|_| RowError::Malformed)?);
        let chunks = blob[0].unsigned()?.div_ceil(BLOB_CHUNK_BYTES).try_into();
        let chunks = chunks.map_err(|_| RowError::Malformed)?;
        let stored =
            self.blobs.and_then(|it| it.root_checksum(self.info.group, BlobId(id), chunks));
        Ok(stored.is_some_and(|root| blob[1].as_slice() == Some(&root)))
    }
}

/// Writes the group `source` to `target` in format 2, and uses `scratch` to sort its rows.
///
/// Returns the new snapshot, and the number of the backup's blobs that it no longer references.
pub(crate) fn convert(
    source: &Source<'_>,
    survey: &Survey,
    scratch: &Arc<dyn StateStore>,
    target: &SnapshotStore,
) -> Result<(SnapshotInfo, u64)> {
    let output = Output::new(scratch, &source.info)?;
    let Some(clock) = survey.clocks.get(&source.info.group) else {
        let mut topology = Topology::default();
        source.for_each_row(|key, row| match topology.add_row(key, row) {
            true => Ok(()),
            false => output.copy(key, row),
        })?;
        topology.convert(survey.has_mosaic_data, &output)?;
        return Ok((output.finish(target)?, 0));
    };
    let (ledger, mailbox, head, counts) = Default::default();
    let new_members = &survey.new_members;
    let mut shard = Shard { output, clock, new_members, ledger, mailbox, head, counts };
    let mut unused_blobs = 0;
    source.for_each_row(|key, row| {
        let parsed = Key::parse(key)?;
        let mailbox = if let Key::Mailbox { prefix, .. } = parsed { Some(prefix) } else { None };
        mailboxes::close(&mut shard, mailbox)?;
        match parsed {
            Key::Mailbox { kind, .. } => mailboxes::convert_row(&mut shard, kind, key, row)?,
            Key::Credential => mailboxes::convert_api_key(&shard, key, row)?,
            Key::Entity(key) => entities::convert_row(&mut shard, key, row)?,
            Key::EntityCharge => entities::convert_charge(&mut shard, key, row)?,
            Key::Shard { kind: keys::shard::BLOB, rest } if is_blob_left_out(row)? => {
                unused_blobs += u64::from(source.has_blob(rest, row)?);
            }
            Key::Shard { kind, rest } => convert_shard_row(&mut shard, (kind, rest), key, row)?,
        }
        if shard.ledger.is_full() { shard.ledger.flush(&shard.output) } else { Ok(()) }
    })?;
    Ok((finish(shard)?.finish(target)?, unused_blobs))
}

/// Converts a row that belongs to the whole shard.
fn convert_shard_row(
    shard: &mut Shard<'_>,
    (kind, rest): (u8, &[u8]),
    key: &[u8],
    row: &[u8],
) -> Result<()> {
    match kind {
        keys::shard::COUNTS => {
            let mut counts = values::decode(row)?;
            counts.fields(8)?.remove(4); // rejected
            shard.output.put(key, values::encode(&counts))
        }
        keys::shard::DUE => entities::convert_due(shard, key, rest),
        keys::shard::INBOX => entities::convert_inbox(shard, key, rest, row),
        keys::shard::DEAD_LETTER => entities::convert_dead_letter(shard, key, row),
        keys::shard::OUTBOX => entities::convert_outbox(shard, key, row),
        keys::shard::USAGE | keys::shard::HEAVY_USAGE => Ok(()),
        keys::shard::CALENDAR => {
            let calendar = shard.clock.convert_calendar(values::decode(row)?)?;
            shard.output.put(key, values::encode(&calendar))
        }
        _ => shard.output.copy(key, row),
    }
}

/// Returns `true` if the blob holds a large entry of a group. Such a blob has no other owner.
fn is_blob_left_out(row: &[u8]) -> Result<bool> {
    // bytes, root, owners
    let mut blob = values::decode(row)?;
    let Some(owner) = blob.fields(3)?[2].items()?.pop() else { return Ok(false) };
    match owner.into_variant()? {
        (name, Some(row)) if name == "EntityRow" => {
            entities::kind_of(&row[0]).map(kind::is_left_out)
        }
        _ => Ok(false),
    }
}

/// Writes the rows that sum up other rows.
fn finish(mut shard: Shard<'_>) -> Result<Output> {
    mailboxes::close(&mut shard, None)?;
    shard.ledger.flush(&shard.output)?;
    // last_version, last_inbox_seq, inbox_len, idempotency_keys, epoch, outbox_len, dead_letters
    let set_counts = |fields: &mut Vec<Value>| {
        let [rejected, failed] = shard.counts.dead_letters;
        fields[2] = shard.counts.inbox_messages.into();
        fields[3] = shard.counts.idempotency_keys.into();
        fields[6] = array![rejected, failed];
        Ok(())
    };
    shard.output.update(&keys::shard_row(keys::shard::COUNTS, &[]), 7, set_counts)?;
    Ok(shard.output)
}
