//! Saves a copy of a replica that has diverged from the majority, before the replica is re-seeded.
//! An operator can later recover messages from this *quarantined copy*.
//!
//! The copy is stored under a reserved group id in the node's log store and blob store. It is
//! therefore durable, encrypted and scrubbed like other data. Each log entry of that group holds
//! one page of rows. The [`CopyHeader`] is stored in place of the group's Raft vote. The header is
//! written last, so a copy without a header is unfinished.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_storage::{
    BlobStore, Error, GroupId, GroupState, LogEntry, LogPosition, LogStore, MAX_KEY_BYTES,
    RowsRead as _,
};
use serde::{Deserialize, Serialize};

use super::{
    checker::{IntegrityChecker, read_record, write_record},
    replay::{OnSplit, open_stopped, open_stopped_shard, replay},
};
use crate::{
    machine::{Ownership, RowKind, Split, row_kind},
    metadata::group_ids::{QUARANTINE_GROUPS, group_of, shard_of},
    replication::raft::{GroupKind, GroupLog},
    runtime::{spawn_blocking, watch, write_durably},
};

/// Size in bytes of one page of rows in the saved copy of a diverged replica. Pages are written to
/// the log that all groups share. A page of this size makes one sync of that log about 1 ms slower.
const PAGE_BYTES: usize = 256 * 1024;
/// Rows per scan. A row has at most 64 KiB, so a scan returns at most 1 MiB.
const SCAN_ROWS: usize = 16;

pub(super) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// One page of rows in the saved copy of a diverged replica: keys and values in ascending key
/// order.
pub(super) type Page = Vec<(Bytes, Bytes)>;

/// Describes a saved copy of a diverged replica. This header is written last, so it exists only for
/// a complete copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopyHeader {
    /// The group of the diverged replica.
    pub(crate) group: GroupId,
    /// The incarnation of the diverged replica, a number that increases each time the replica is
    /// re-seeded.
    pub(crate) incarnation: u32,
    /// The term and the index of the last entry in the replica's log. They tell replicas apart if a
    /// cluster that was rolled back has used a shard id or an incarnation twice.
    pub(crate) last_entry: Option<(u64, u64)>,
    /// The number of messages that were waiting in the diverged replica's mailboxes when it was
    /// copied.
    pub(super) messages: u64,
    /// The number of pages of rows in the copy. Each page is one log entry, at the indexes 1 to
    /// `pages`.
    pub(crate) pages: u64,
    /// The number of pages, counted from the start of the copy, whose messages have all been
    /// recovered into the cluster.
    pub(super) salvaged_pages: u64,
    /// Whether a salvage of this copy has already started a new epoch.
    pub(super) has_started_epoch: bool,
}

/// Lists the saved copies of diverged replicas, leaving out unfinished copies. Returns each copy's
/// header with the reserved group id under which the log store keeps the copy.
pub(super) fn list(log: &dyn LogStore) -> Vec<(GroupId, CopyHeader)> {
    let groups = log.groups().into_iter().filter(|group| QUARANTINE_GROUPS.contains(&group.0));
    groups.filter_map(|group| Some((group, read_record(log, group)?))).collect()
}

/// Reads one page of rows from the saved copy of a diverged replica.
pub(super) async fn read_page(
    log: &dyn LogStore,
    copy: GroupId,
    page: u64,
) -> Result<Page, BoxError> {
    let entries = log.read(copy, page..page.saturating_add(1), 1).await?;
    let entry = entries
        .first()
        .ok_or("the saved copy of a diverged replica is incomplete: a page of rows is missing")?;
    Ok(rmp_serde::from_slice(&entry.payload)?)
}

/// Copies a stopped replica, unless a complete copy exists.
pub(super) async fn copy_replica(
    checker: &IntegrityChecker,
    group: GroupId,
    incarnation: u32,
) -> Result<(), BoxError> {
    let _exclusive = checker.quarantine_lock.lock().await;
    let log = checker.replicas.stores.log.as_ref();
    let copies = list(log);
    // A copy may already exist, if the node restarted after copying the replica but before deleting
    // the replica's data.
    let last_entry = log.group(group).last.map(|last| (last.term, last.index));
    let replica = (group, incarnation, last_entry);
    if copies.iter().any(|(_, it)| (it.group, it.incarnation, it.last_entry) == replica) {
        return Ok(());
    }
    if checker.health.disk.is_low_on_space() {
        return Err("the disk is low on space".into());
    }
    let free = QUARANTINE_GROUPS.map(GroupId).find(|id| copies.iter().all(|(used, _)| used != id));
    let target = free.ok_or(
        "too many quarantined copies of diverged replicas are stored on this node: discard \
             the old ones",
    )?;
    // Delete any data under the group id `target` first, because an interrupted attempt may have
    // left a partial copy of a replica there.
    checker.replicas.drop_group(target).await?;

    let state = replay_log(checker, group).await?;
    let mut header = CopyHeader {
        group,
        incarnation,
        last_entry,
        messages: 0,
        pages: 0,
        salvaged_pages: 0,
        has_started_epoch: false,
    };
    let ownership = Ownership::read(&state.read())?;
    let mut from = Vec::new();
    loop {
        let rows = state.clone();
        let mut page = spawn_blocking(move || scan_page(&rows, from)).await?;
        let Some((last, _)) = page.last() else { break };
        from = [last.as_ref(), &[0]].concat();
        // A message that a split has moved away may have been acknowledged in its new shard.
        page.retain(|(key, _)| ownership.owns_row(key));
        let messages = page.iter().filter(|(key, _)| row_kind(key) == Some(RowKind::Message));
        header.messages += shard_of(group).map_or(0, |_| messages.count() as u64);
        header.pages += 1;
        let position = LogPosition { term: 1, index: header.pages };
        let payload = rmp_serde::to_vec(&page)?.into();
        let entries = vec![LogEntry { position, payload }];
        write_durably(log, |log, done| log.append(target, entries, done)).await?;
    }
    let blobs = Arc::clone(&checker.replicas.stores.blobs);
    spawn_blocking(move || copy_blobs(blobs.as_ref(), group, target)).await?;
    Ok(write_record(log, target, &header).await?)
}

/// Applies a stopped replica's whole log to its rows, in memory only.
///
/// The replica does not know exactly which of its last entries were committed, so this function
/// applies all of them. In the worst case, an operator later recovers a message that the cluster
/// never confirmed to its sender.
async fn replay_log(checker: &IntegrityChecker, group: GroupId) -> Result<GroupState, BoxError> {
    let stores = &checker.replicas.stores;
    let replica_state = match shard_of(group) {
        None => open_stopped(stores, group, GroupKind::Meta(watch::Sender::new(None))).await?,
        Some(shard) => {
            let topology =
                checker.membership.topology().ok_or("the cluster metadata is not available yet")?;
            open_stopped_shard(stores, &topology, shard).await?
        }
    };
    // If the node stopped before it created the child of a split, the parent has the only copy of
    // the child's messages.
    let on_split = |split: &Split| {
        let (log, child) = (stores.log.as_ref(), group_of(split.child));
        let has_child = matches!(GroupLog::stored_incarnation(log, child), Ok(Some(_)))
            || list(log).iter().any(|(_, copy)| copy.group == child);
        if has_child { OnSplit::Apply } else { OnSplit::Skip }
    };
    replay(&replica_state, on_split).await?;
    // Make the state machine flush its cached changes to the in-memory rows, which `freeze` does as
    // a side effect. Discard the checkpoint that `freeze` returns, because nothing must be written
    // to disk.
    drop(replica_state.freeze()?);
    Ok(replica_state.store().clone())
}

fn scan_page(state: &GroupState, mut from: Vec<u8>) -> Result<Page, Error> {
    let (mut page, mut bytes) = (Page::new(), 0);
    while bytes < PAGE_BYTES {
        let rows = state.read().scan(&from, &[0xFF; MAX_KEY_BYTES / 2], SCAN_ROWS)?;
        let Some((last, _)) = rows.last() else { break };
        from = [last.as_ref(), &[0]].concat();
        bytes += rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
        page.extend(rows);
    }
    Ok(page)
}

fn copy_blobs(blobs: &dyn BlobStore, from: GroupId, to: GroupId) -> Result<(), Error> {
    let mut chunks = Vec::new();
    blobs.for_each_chunk(from, &mut |blob, index| chunks.push((blob, index)))?;
    for (blob, index) in chunks {
        // Skip a chunk that cannot be read. When an operator salvages the copy, the chunk's message
        // is reported as rejected.
        if let Some(chunk) = blobs.get(from, blob, index) {
            blobs.put(to, blob, index, &chunk)?;
        }
    }
    Ok(())
}
