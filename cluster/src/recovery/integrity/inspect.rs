//! Inspects the replicas of a stopped node by reading their rows.

use std::sync::Arc;

use heliograph_storage::{BlobId, BlobStore, Error, GroupId, GroupState, StateStore};
use serde::Serialize;

use crate::{
    machine::{BlobRow, blobs::list_blobs, queries},
    metadata::{
        MetadataStateMachine,
        group_ids::{
            METADATA_GROUP, PENDING_RESTORE_GROUP, QUARANTINE_GROUPS, group_of, is_reserved,
        },
    },
    process::storage_id::STORAGE_ID_GROUPS,
    replication::raft::AppliedState,
};

/// A summary of one replica at its last checkpoint. A clean shutdown always writes a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaDigest {
    /// The group id: 0 for the metadata group, otherwise the shard id plus 1.
    pub group: u32,
    /// The index of the last log entry that the checkpoint includes.
    pub applied_index: u64,
    /// A digest of the device and mailbox rows, in hexadecimal. Replicas of a group that have
    /// applied the same commands have the same digest.
    pub digest: String,
    /// The number of blobs that the replica's rows reference.
    pub blobs: usize,
    /// The number of referenced blobs that are missing or corrupt on this disk.
    #[serde(rename = "lacking")]
    pub missing_blobs: usize,
}

/// Returns a group's display name, such as `shard 3`.
pub fn group_name(group: GroupId) -> String {
    match group.0.checked_sub(1) {
        None => "metadata".to_owned(),
        Some(_) if STORAGE_ID_GROUPS.contains(&group) => "the storage id".to_owned(),
        Some(_) if QUARANTINE_GROUPS.contains(&group.0) => "a quarantined copy".to_owned(),
        Some(_) if group == PENDING_RESTORE_GROUP => "the marker of a restore".to_owned(),
        Some(_) if is_reserved(group) => "the progress counters".to_owned(),
        Some(shard) => format!("shard {shard}"),
    }
}

/// Decodes the applied log index from the applied state stored in a checkpoint or snapshot. Returns
/// `None` if the bytes are malformed.
pub fn applied_index(applied: &[u8]) -> Option<u64> {
    Some(AppliedState::decode(applied).ok()?.index())
}

/// Computes a digest for every shard replica in `store`. Reads all rows and all blobs.
///
/// # Errors
/// Returns a storage error if the rows cannot be read.
pub fn replica_digests(
    store: &Arc<dyn StateStore>,
    blob_store: &dyn BlobStore,
) -> Result<Vec<ReplicaDigest>, Error> {
    let state = |group: GroupId| GroupState::open(Arc::clone(store), group);
    let metadata = MetadataStateMachine::load(&state(METADATA_GROUP)?.read())?;
    let shards = metadata.topology().map(|topology| topology.shards().collect::<Vec<_>>());
    let mut digests = Vec::new();
    for shard in shards.unwrap_or_default() {
        let group = group_of(shard);
        let state = state(group)?;
        let Some(applied) = state.durable_applied() else { continue };
        let applied_index = AppliedState::decode(&applied).map_or(0, |applied| applied.index());
        let digest = hex::encode(queries::digest(&state.read())?);
        let blobs = list_blobs(&state.read(), BlobId([0; 16]), usize::MAX)?;
        let missing_blobs =
            blobs.iter().filter(|blob| !is_blob_complete(blob_store, group, blob)).count();
        let (group, blobs) = (group.0, blobs.len());
        digests.push(ReplicaDigest { group, applied_index, digest, blobs, missing_blobs });
    }
    Ok(digests)
}

/// Returns `true` if all chunks of a blob exist and match their checksums. Also returns `true` if
/// an operator has accepted the loss of the blob.
fn is_blob_complete(
    blob_store: &dyn BlobStore,
    group: GroupId,
    (blob, row): &(BlobId, BlobRow),
) -> bool {
    let has_chunk = |index| blob_store.get(group, *blob, index).is_some();
    row.is_written_off()
        || (0..row.chunk_count()).all(has_chunk)
            && blob_store.root_checksum(group, *blob, row.chunk_count()) == Some(row.root)
}
