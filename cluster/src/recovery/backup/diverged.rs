//! Turns the saved copies of diverged replicas into the snapshots of an ordinary backup.
//!
//! Such a backup has a node's copy for every group in which the node diverged, and the cluster's
//! current state for all other groups. It keeps every kind of row, whereas a salvage recovers only
//! the messages in mailboxes.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliograph_storage::{GroupId, LogPosition, SnapshotStore};

use super::{RestoreError, error::map_storage_error, restore::read_topology};
use crate::{
    machine::Ownership,
    metadata::group_ids::{METADATA_GROUP, group_of},
    recovery::integrity::quarantine::CopyHeader,
    replication::raft::{AppliedState, log_id},
};

/// A node's saved copy of a diverged replica.
#[derive(Clone, Copy, Debug)]
pub struct DivergedCopy {
    /// The copy's id on its node.
    pub id: u32,
    /// The number of pages of rows. The first page has the number 1.
    pub pages: u64,
    /// The last entry that the rows reflect.
    pub position: LogPosition,
}

impl DivergedCopy {
    /// Decodes a node's list of copies. A group has several if it has diverged several times. Returns
    /// `None` if the list is malformed.
    pub fn decode_list(bytes: &[u8]) -> Option<BTreeMap<GroupId, Vec<Self>>> {
        let mut copies = BTreeMap::<_, Vec<_>>::new();
        for (id, header) in rmp_serde::from_slice::<Vec<(GroupId, CopyHeader)>>(bytes).ok()? {
            let (term, index) = header.last_entry.unwrap_or((1, 0));
            let copy =
                Self { id: id.0, pages: header.pages, position: LogPosition { term, index } };
            copies.entry(header.group).or_default().push(copy);
        }
        Some(copies)
    }

    /// Decodes one page into its keys and values, in ascending order. Returns `None` if the page is
    /// malformed.
    pub fn decode_page(bytes: &[u8]) -> Option<Vec<(Bytes, Bytes)>> {
        rmp_serde::from_slice(bytes).ok()
    }

    /// Returns the log position in the encoding of a snapshot's header. A restore sets the members.
    pub fn applied(&self) -> Bytes {
        AppliedState { log_id: Some(log_id(self.position)), ..AppliedState::default() }.encode()
    }
}

/// Returns `true` if a backup has `shards` shards, which divide the slots as its metadata says. A
/// split on only one side of a divergence breaks this.
///
/// # Errors
/// Returns a [`RestoreError`] if a snapshot is missing or unreadable.
pub fn has_consistent_shards(backup: &SnapshotStore, shards: usize) -> Result<bool, RestoreError> {
    let Some(metadata) = backup.current(METADATA_GROUP) else { return Ok(false) };
    let topology = read_topology(backup, &metadata)?;
    for shard in topology.shards() {
        let Some(info) = backup.current(group_of(shard)) else { return Ok(false) };
        let mut slots = None;
        let result = backup.for_each_row(&info, &mut |key, value| {
            slots = Ownership::from_row(key, value).and_then(|it| it.slots()).or(slots.take());
        });
        result.map_err(map_storage_error(info.group))?;
        let was_split = topology.parent_of(shard).is_some()
            || topology.shards().any(|child| topology.parent_of(child) == Some(shard));
        if slots != was_split.then(|| topology.slots(shard)) {
            return Ok(false);
        }
    }
    Ok(topology.shards.len() == shards)
}
