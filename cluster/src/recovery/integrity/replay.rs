//! Opens a stopped replica without Raft, and applies its log in memory.

use std::{io, sync::Arc};

use heliograph_storage::{GroupId, GroupState};
use openraft::{EntryPayload, RaftLogReader as _};

use crate::{
    Stores,
    machine::{Effect, Split},
    metadata::{group_ids::group_of, topology::Topology},
    model::ShardId,
    replication::raft::{
        GroupKind, GroupLog, Leadership, Proposer, ReplicaState, ShardObserver, decode_split,
    },
    runtime::spawn_blocking,
};

/// The way in which [`replay`] treats a `Split` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnSplit {
    /// Apply the entry.
    Apply,
    /// Continue as if the entry were blank, so that the replica keeps both halves.
    Skip,
    /// Stop before the entry.
    Stop,
}

/// The observer of a stopped replica, which has no clients to notify.
struct NoObserver;

impl ShardObserver for NoObserver {
    fn on_applied(&self, _: ShardId, _: u64, _: Vec<Effect>) {}
    fn on_leadership_change(&self, _: ShardId, _: &Leadership) {}
}

/// Opens a stopped replica at its last checkpoint or snapshot.
pub(crate) async fn open_stopped(
    stores: &Stores,
    group: GroupId,
    kind: GroupKind,
) -> io::Result<ReplicaState> {
    let log = GroupLog::open_existing(Arc::clone(&stores.log), group)?;
    // The last entries of the log may be uncommitted, so they must not be recorded as applied.
    log.close_history();
    let store = Arc::clone(&stores.state);
    let rows =
        spawn_blocking(move || GroupState::open(store, group)).await.map_err(io::Error::other)?;
    ReplicaState::open(kind, rows, group, Arc::clone(&stores.snapshots), log, Arc::default()).await
}

/// Opens the stored replica of `shard` at its last checkpoint or snapshot.
pub(crate) async fn open_stopped_shard(
    stores: &Stores,
    topology: &Topology,
    shard: ShardId,
) -> io::Result<ReplicaState> {
    let (limits, observer) = (topology.settings.shard_config, Arc::new(NoObserver));
    open_stopped(stores, group_of(shard), GroupKind::Shard { shard, limits, observer }).await
}

/// Applies the rest of a stopped replica's log, including entries that may be uncommitted.
pub(crate) async fn replay(
    state: &ReplicaState,
    mut on_split: impl FnMut(&Split) -> OnSplit,
) -> io::Result<()> {
    let mut log = state.log().clone();
    let end = log.last_index().map_or(0, |last| last + 1);
    let mut next = state.applied().next_index();
    while next < end {
        let entries = log.limited_get_log_entries(next, end).await?;
        let last = entries.last();
        let last = last.ok_or_else(|| io::Error::other("the replica's Raft log has a gap"))?;
        next = last.log_id.index + 1;
        for mut entry in entries {
            if let EntryPayload::Normal(data) = &entry.payload
                && let Some(split) = decode_split(&data.0)
            {
                match on_split(&split) {
                    OnSplit::Apply => {}
                    OnSplit::Skip => entry.payload = EntryPayload::Blank,
                    OnSplit::Stop => return Ok(()),
                }
            }
            state.apply(entry, Proposer::Remote)?;
        }
    }
    Ok(())
}
