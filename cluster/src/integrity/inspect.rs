//! What a stopped node's replicas hold, read from its rows.

use std::sync::Arc;

use heliograph_storage::{BlobId, BlobStore, Error, GroupId, GroupState, StateStore};

use crate::{
    machine::{BlobRow, blobs::list_blobs, queries},
    metadata::{
        MetadataStateMachine,
        group_ids::{METADATA_GROUP, QUARANTINE_GROUPS, group_of, is_reserved},
    },
    node::storage_id::STORAGE_ID_GROUPS,
    raft::AppliedState,
};

/// One replica as of its last checkpoint; a clean shutdown ends with one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaDigest {
    /// Its group: 0 for meta, else the shard and one.
    pub group: u32,
    /// The index of the last log entry in it.
    pub applied_index: u64,
    /// What its rows say of devices and mailboxes: equal for replicas of a group that have applied
    /// the same commands.
    pub digest: [u8; 32],
    /// How many blobs its rows hold.
    pub blobs: usize,
    /// How many of them are not whole on this disk.
    pub missing_blobs: usize,
}

/// What people call a group: "meta", or its shard.
pub fn group_name(group: GroupId) -> String {
    match group.0.checked_sub(1) {
        None => "meta".to_owned(),
        Some(_) if STORAGE_ID_GROUPS.contains(&group) => "the disk's mark".to_owned(),
        Some(_) if QUARANTINE_GROUPS.contains(&group.0) => "a quarantined copy".to_owned(),
        Some(_) if is_reserved(group) => "the progress counters".to_owned(),
        Some(shard) => format!("shard {shard}"),
    }
}

/// The index up to which the log is applied, by an applied position as rows and snapshots note it;
/// none where it is not one.
pub fn applied_index(applied: &[u8]) -> Option<u64> {
    Some(AppliedState::decode(applied).ok()?.index())
}

/// Digests of every shard's replica in `store`, whose blobs are in `pieces`. Reads everything.
///
/// # Errors
/// When rows cannot be read.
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
        let digest = queries::digest(&state.read())?;
        let blobs = list_blobs(&state.read(), BlobId([0; 16]), usize::MAX)?;
        let missing_blobs =
            blobs.iter().filter(|blob| !is_blob_complete(blob_store, group, blob)).count();
        let (group, blobs) = (group.0, blobs.len());
        digests.push(ReplicaDigest { group, applied_index, digest, blobs, missing_blobs });
    }
    Ok(digests)
}

/// Whether all pieces of a blob are there, and sound inside.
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
