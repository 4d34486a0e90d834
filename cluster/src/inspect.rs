//! What a stopped node's replicas hold, read from its rows.

use std::sync::Arc;

use heliograph_storage::{BlobId, BlobStore, Error, GroupId, GroupState, StateStore};

use crate::{
    disk_mark::MARKS,
    groups::{META, QUARANTINE, group_of, is_reserved},
    machine::{BlobRow, blobs::held, queries},
    meta::MetaMachine,
    raft::Applied,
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
    pub lacking: usize,
}

/// What people call a group: "meta", or its shard.
pub fn group_name(group: GroupId) -> String {
    match group.0.checked_sub(1) {
        None => "meta".to_owned(),
        Some(_) if MARKS.contains(&group) => "the disk's mark".to_owned(),
        Some(_) if QUARANTINE.contains(&group.0) => "a quarantined copy".to_owned(),
        Some(_) if is_reserved(group) => "the progress counters".to_owned(),
        Some(shard) => format!("shard {shard}"),
    }
}

/// The index up to which the log is applied, by an applied position as rows and snapshots note it;
/// none where it is not one.
pub fn applied_index(applied: &[u8]) -> Option<u64> {
    Some(Applied::decode(applied).ok()?.index())
}

/// Digests of every shard's replica in `store`, whose blobs are in `pieces`. Reads everything.
///
/// # Errors
/// When rows cannot be read.
pub fn replica_digests(
    store: &Arc<dyn StateStore>,
    pieces: &dyn BlobStore,
) -> Result<Vec<ReplicaDigest>, Error> {
    let state = |group: GroupId| GroupState::open(Arc::clone(store), group);
    let meta = MetaMachine::load(&state(META)?.read())?;
    let shards = meta.topology().map(|topology| topology.shards().collect::<Vec<_>>());
    let mut digests = Vec::new();
    for shard in shards.unwrap_or_default() {
        let group = group_of(shard);
        let state = state(group)?;
        let Some(applied) = state.durable_applied() else { continue };
        let applied_index = Applied::decode(&applied).map_or(0, |applied| applied.index());
        let digest = queries::digest(&state.read())?;
        let blobs = held(&state.read(), BlobId([0; 16]), usize::MAX)?;
        let lacking = blobs.iter().filter(|blob| !is_whole(pieces, group, blob)).count();
        let (group, blobs) = (group.0, blobs.len());
        digests.push(ReplicaDigest { group, applied_index, digest, blobs, lacking });
    }
    Ok(digests)
}

/// Whether all pieces of a blob are there, and sound inside.
fn is_whole(pieces: &dyn BlobStore, group: GroupId, (blob, row): &(BlobId, BlobRow)) -> bool {
    let is_sound = |index| pieces.get(group, *blob, index).is_some();
    row.is_written_off()
        || (0..row.pieces()).all(is_sound)
            && pieces.root(group, *blob, row.pieces()) == Some(row.root)
}
