//! Creates this node's replica of a child shard from its replica of the parent.
//!
//! The copy, called a *fork*, consists of a snapshot of the parent and the parent's log entries
//! after that snapshot. It is prepared in the background and then follows the parent's log. Little
//! work therefore remains when the parent reaches the `Split` entry.
//!
//! Invariants:
//!
//! - The parent applies the `Split` entry only after the fork is durable. A replica without a
//!   prepared fork, for example after a restart, makes the whole copy at that moment.
//! - The fork's Raft vote is written last. A log without a vote is an incomplete fork, which never
//!   takes part in Raft and can be deleted at any time.
//! - A replica that receives the parent's state after the split, as a snapshot, has nothing to
//!   copy. It starts an empty child replica, which the child's leader fills.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{sync::OwnedMutexGuard, time::sleep};

use crate::{
    health::{NodeHealth, disk_space::WriteKind},
    machine::{
        Split,
        blobs::{blob_id, list_blobs, next_id},
    },
    metadata::{
        group_ids::{METADATA_GROUP, group_of, is_reserved},
        topology::{PendingSplit, Topology},
    },
    model::{ShardId, Slot},
    process::Process,
    replication::{
        membership::Membership,
        raft::{GroupLog, ReplicaState, SplitHook},
        replicas::{ReplicaRequest, Replicas},
    },
    rpc::{Call, Request},
    runtime::spawn_blocking,
};

/// Interval at which a fork copies the parent's new log entries. It bounds the work that remains
/// when the parent reaches the `Split` entry.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which incomplete forks are deleted while no split is in progress.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// Delay after a failed attempt to prepare a fork. Each attempt rewrites the whole shard.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Size of a fork's unwritten changes at which it writes a checkpoint. This equals the default for
/// running replicas.
const MAX_MEMTABLE_BYTES: usize = 8 * 1024 * 1024;
/// Number of blob rows whose files are linked at a time. Each page costs one directory sync.
const BLOB_PAGE_SIZE: usize = 1024;
/// A fork stores the parent's rows twice: in its snapshot and in the state store.
const FORK_COPIES: u64 = 2;

/// Opens the applied state of a shard replica without starting Raft.
pub(crate) trait StateOpener: Send + Sync + 'static {
    /// Opens the stored state of `shard` as the replica with this incarnation.
    fn open_shard(
        &self,
        shard: ShardId,
        incarnation: u32,
    ) -> BoxFuture<'_, io::Result<Arc<ReplicaState>>>;
}

/// A copy of a parent replica that is not running Raft yet.
pub(crate) struct Fork {
    parent: Weak<ReplicaState>,
    state: Arc<ReplicaState>,
    /// The blobs whose files the fork has already linked.
    linked: BTreeSet<BlobId>,
    /// The lowest id that a blob can have if it was committed after the files were last linked.
    link_from: BlobId,
}

/// The exclusive right to create, start or delete the local replica of one shard.
pub(crate) struct ForkSlot(OwnedMutexGuard<Option<Fork>>);

impl ForkSlot {
    /// Removes the fork from the slot. Returns its state if the fork is complete.
    pub(crate) fn take_complete(&mut self) -> Option<Arc<ReplicaState>> {
        self.0.take().map(|fork| fork.state).filter(|state| !state.log().is_incomplete_fork())
    }
}

/// Asks a node for its [`ForkProgress`] in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GetForkProgress {
    pub(crate) parent: ShardId,
    pub(crate) child: ShardId,
}

/// The state of a node's replica of the child shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ForkProgress {
    /// The replica is neither prepared nor running.
    Pending,
    /// The node has a copy of the parent that follows the parent's log closely.
    Prepared,
    /// The replica has applied an entry from the child's own leader.
    Running,
}

impl Request for GetForkProgress {
    const NAME: &str = "GetForkProgress";
    type Handler = Forker;
    type Response = ForkProgress;

    async fn handle(self, forker: &Forker, _: Call) -> Option<ForkProgress> {
        Some(match forker.replicas.group(group_of(self.child)) {
            Some(child) if child.has_active_leader() => ForkProgress::Running,
            _ if *forker.prepared.lock() == Some(self) => ForkProgress::Prepared,
            _ => ForkProgress::Pending,
        })
    }
}

component! {
    /// Prepares and completes the forks of this node's replicas.
    pub(crate) struct Forker {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        opener: Arc<dyn StateOpener>,
    } state {
        slots: Mutex<BTreeMap<GroupId, Arc<tokio::sync::Mutex<Option<Fork>>>>>,
        /// The split whose fork has caught up with its parent.
        prepared: Mutex<Option<GetForkProgress>>,
    }
}

impl Forker {
    /// Locks the slot of `group`, or returns `None` while a fork for that group is being written.
    pub(crate) fn try_lock(&self, group: GroupId) -> Option<ForkSlot> {
        self.slot(group).try_lock_owned().ok().map(ForkSlot)
    }

    fn slot(&self, group: GroupId) -> Arc<tokio::sync::Mutex<Option<Fork>>> {
        Arc::clone(self.slots.lock().entry(group).or_default())
    }

    /// Returns `true` if the local replica of `shard` will be created from its parent, and must
    /// therefore not be started empty.
    pub(crate) fn will_fork(&self, topology: &Topology, shard: ShardId) -> bool {
        let Some(split) = topology.splitting().filter(|split| split.child == shard) else {
            return false;
        };
        let local = self.membership.local_id();
        let replica = topology.replica_of(local, shard);
        if topology.replica_of(local, split.parent) != replica {
            return false;
        }
        let parent = self.replicas.group(group_of(split.parent));
        parent.is_none_or(|parent| parent.state.owns(topology.first_slot(shard)))
    }

    /// Prepares the fork for the split in progress, and deletes all other incomplete forks. Never
    /// returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut changes = self.membership.topology.subscribe();
        loop {
            changes.borrow_and_update();
            let topology = self.membership.topology();
            let split = topology.as_ref().and_then(|topology| topology.splitting().copied());
            self.delete_incomplete_forks(split.map(|split| group_of(split.child))).await;
            let Some((topology, split)) = topology.zip(split) else {
                *self.prepared.lock() = None;
                // Start the next round after a change of the topology or after the interval.
                let _ = tokio::time::timeout(IDLE_INTERVAL, changes.changed()).await;
                continue;
            };
            let result = self.prepare(&topology, split).await;
            let request = GetForkProgress { parent: split.parent, child: split.child };
            *self.prepared.lock() = matches!(result, Ok(true)).then_some(request);
            if let Err(error) = &result {
                tracing::warn!(shard = split.parent.0, %error, "failed to prepare shard split, retrying");
            }
            sleep(if result.is_ok() { FOLLOW_INTERVAL } else { RETRY_DELAY }).await;
        }
    }

    async fn delete_incomplete_forks(&self, except: Option<GroupId>) {
        let log = &self.replicas.stores.log;
        for group in log.groups() {
            let is_unwanted = || {
                !is_reserved(group)
                    && Some(group) != except
                    && self.replicas.group(group).is_none()
                    && GroupLog::holds_incomplete_fork(log.as_ref(), group)
            };
            if is_unwanted()
                && let Some(mut slot) = self.try_lock(group)
                && is_unwanted()
            {
                *slot.0 = None;
                if let Err(error) = self.replicas.drop_group(group).await {
                    tracing::warn!(group = group.0, %error, "failed to delete the data of an abandoned shard split");
                }
            }
        }
    }

    /// Creates the fork for `split` if necessary, and makes it catch up with the parent. Returns
    /// `true` if the fork is prepared.
    async fn prepare(&self, topology: &Topology, split: PendingSplit) -> io::Result<bool> {
        let Some(parent) = self.replicas.group(group_of(split.parent)) else { return Ok(false) };
        let parent = &parent.state;
        let mut slot = self.slot(group_of(split.child)).lock_owned().await;
        if self.has_replica(split.child) {
            return Ok(false);
        }
        let mut fork = match slot.take().filter(|fork| fork.is_copy_of(parent)) {
            Some(fork) => fork,
            None if split.is_committed || !self.can_prepare(topology, split.parent, parent) => {
                return Ok(false);
            }
            None => {
                // A split can wait, so it may use only space that clients could use too.
                let bytes = FORK_COPIES * parent.next_snapshot_cost();
                let _space = parent
                    .disk_space()
                    .reserve(WriteKind::Bulk, bytes)
                    .ok_or_else(no_space_error)?;
                let Some(mut fork) = self.copy(parent, split.child).await? else {
                    return Ok(false);
                };
                self.link_blobs(&mut fork, parent).await?;
                fork
            }
        };
        // The parent cannot apply the `Split` entry while the slot is locked, but it can install a
        // snapshot that includes the entry. Read the index first, so that the check covers it.
        let index = parent.applied().index();
        let upper_half = if split.is_committed { split.child } else { split.parent };
        if !parent.owns(Slot(topology.slots(upper_half).end - 1)) {
            return Ok(false);
        }
        fork.follow(parent, index).await?;
        *slot = Some(fork);
        Ok(true)
    }

    fn can_prepare(&self, topology: &Topology, shard: ShardId, parent: &ReplicaState) -> bool {
        // The copy must start after all earlier splits. It has another shard id than the parent, so
        // it would take the wrong half if it replayed the split that created the parent.
        let has_applied_splits = match parent.owned_slots() {
            Some(slots) => slots == topology.slots(shard),
            None => topology.parent_of(shard).is_none() && !topology.has_split_since(shard, 0),
        };
        has_applied_splits
            && parent.applied().log_id.is_some()
            && self.has_current_metadata()
            && !self.health.disk.is_degraded()
    }

    /// Returns `true` if the local metadata has caught up since this node started.
    fn has_current_metadata(&self) -> bool {
        self.replicas.group(METADATA_GROUP).is_some_and(|metadata| metadata.has_applied_backlog())
    }

    fn has_replica(&self, shard: ShardId) -> bool {
        let (group, log) = (group_of(shard), self.replicas.stores.log.as_ref());
        self.replicas.group(group).is_some()
            || self.replicas.corrupt.lock().contains_key(&group)
            || !matches!(GroupLog::stored_incarnation(log, group), Ok(None))
    }

    /// Copies the parent's current state to the group of `child`. Returns `None` if the parent is
    /// about to be replaced by a received snapshot.
    async fn copy(&self, parent: &Arc<ReplicaState>, child: ShardId) -> io::Result<Option<Fork>> {
        let group = group_of(child);
        self.replicas.drop_group(group).await.map_err(io::Error::other)?;
        let Some((meta, snapshot)) = parent.try_write_snapshot().await? else { return Ok(None) };
        let Some(position) = meta.last_log_id else { return Ok(None) };
        let incarnation = parent.log().incarnation();
        // Write the log first, because it marks the other data as part of an incomplete fork.
        let log = GroupLog::new(Arc::clone(&self.replicas.stores.log), group, incarnation);
        log.purge_up_to(&position).await.map_err(io::Error::other)?;
        let snapshots = Arc::clone(&self.replicas.stores.snapshots);
        spawn_blocking(move || snapshots.copy(&snapshot, group)).await.map_err(|error| {
            if error.is_out_of_space() { no_space_error() } else { io::Error::other(error) }
        })?;
        let state = self.opener.open_shard(child, incarnation).await?;
        let (parent, link_from) = (Arc::downgrade(parent), blob_id(0, 0));
        Ok(Some(Fork { parent, state, linked: BTreeSet::new(), link_from }))
    }

    /// Copies the parent for a split that can no longer be canceled. On a full disk, this replica
    /// of the parent waits until there is space, or until the split has finished without it.
    async fn copy_when_it_fits(
        &self,
        parent: &Arc<ReplicaState>,
        child: ShardId,
    ) -> io::Result<Option<Fork>> {
        while self.is_still_needed(child).await && !parent.has_uninstalled_snapshot()? {
            // Delete the data of an earlier attempt, whose space this attempt may need.
            self.replicas.drop_group(group_of(child)).await.map_err(io::Error::other)?;
            let bytes = FORK_COPIES * parent.next_snapshot_cost();
            if let Some(_space) = parent.disk_space().reserve(WriteKind::Maintenance, bytes) {
                match self.copy(parent, child).await {
                    Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                    result => return result,
                }
            }
            parent.disk_space().record_blocked_replica();
            sleep(RETRY_DELAY).await;
        }
        Ok(None)
    }

    /// Links the files of the blobs that the fork references into the fork's group.
    async fn link_blobs(&self, fork: &mut Fork, parent: &ReplicaState) -> io::Result<()> {
        // A blob id starts with the deadline by which the blob must be committed.
        let mut from = std::mem::replace(&mut fork.link_from, blob_id(fork.state.time_ms(), 0));
        let (source, target) = (parent.store().group(), fork.state.store().group());
        loop {
            let mut page = Ok(Vec::new());
            fork.state.read(&mut |rows| page = list_blobs(rows, from, BLOB_PAGE_SIZE));
            let page = page.map_err(io::Error::other)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            from = next_id(*last);
            let new = page.iter().filter(|(blob, _)| fork.linked.insert(*blob));
            let chunks = new.flat_map(|(blob, row)| (0..row.chunk_count()).map(|i| (*blob, i)));
            let (chunks, blobs) = (Vec::from_iter(chunks), Arc::clone(&self.replicas.stores.blobs));
            let linked = spawn_blocking(move || blobs.link(source, target, &chunks)).await;
            linked.map_err(io::Error::other)?;
        }
    }

    /// Completes the fork for the `Split` entry at `index`, which `parent` is about to apply.
    async fn complete(
        &self,
        parent: &Arc<ReplicaState>,
        split: &Split,
        index: u64,
    ) -> io::Result<()> {
        let mut slot = self.slot(group_of(split.child)).lock_owned().await;
        if self.has_replica(split.child) {
            return Ok(());
        }
        let mut prepared = slot.take().filter(|fork| fork.is_copy_of(parent));
        if let Some(fork) = &mut prepared
            && let Err(error) = fork.follow(parent, index - 1).await
        {
            tracing::warn!(shard = split.parent.0, %error, "prepared copy of the shard is unusable, copying again");
            prepared = None;
        }
        let unprepared = self.copy_when_it_fits(parent, split.child);
        let fork = if prepared.is_some() { prepared } else { unprepared.await? };
        let Some(mut fork) = fork else { return Ok(()) };
        self.link_blobs(&mut fork, parent).await?;
        fork.follow(parent, index).await?;
        fork.state.log().complete_fork(parent.log()).await?;
        tracing::info!(
            parent = split.parent.0,
            child = split.child.0,
            "created replica of the new shard"
        );
        *slot = Some(fork);
        Ok(())
    }

    /// Returns `false` if the split that creates `child` has already finished.
    ///
    /// A replica may apply an old `Split` entry again when it replays its log. By then, the child
    /// may have moved away, and a new fork would bring back a replica that has forgotten its votes.
    async fn is_still_needed(&self, child: ShardId) -> bool {
        loop {
            if let Some(topology) = self.membership.topology() {
                if topology.placement(child).is_some() && !topology.is_being_created(child) {
                    return false;
                }
                if self.has_current_metadata() && topology.is_being_created(child) {
                    return true;
                }
            }
            sleep(FOLLOW_INTERVAL).await;
        }
    }
}

impl SplitHook<ReplicaState> for Forker {
    fn before_split<'a>(
        &'a self,
        parent: &'a Arc<ReplicaState>,
        split: &'a Split,
        index: u64,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let stopping = &self.process.stopping;
            match stopping.run_until_cancelled(self.complete(parent, split, index)).await {
                Some(Ok(())) => {}
                // A snapshot from the leader has removed the entries that the fork needs.
                Some(Err(_)) if parent.has_uninstalled_snapshot()? => {}
                Some(Err(error)) => return Err(error),
                None => return Err(io::Error::other("the node is shutting down")),
            }
            self.replicas.request(ReplicaRequest::Tick);
            Ok(())
        })
    }
}

impl Fork {
    fn is_copy_of(&self, parent: &Arc<ReplicaState>) -> bool {
        self.parent.as_ptr() == Arc::as_ptr(parent)
    }

    /// Copies and applies the parent's log entries up to and including `index`.
    async fn follow(&mut self, parent: &ReplicaState, index: u64) -> io::Result<()> {
        while self.state.applied().index() < index {
            if self.state.store().memtable_bytes() > MAX_MEMTABLE_BYTES {
                self.state.checkpoint().await.map_err(io::Error::other)?;
            }
            self.state.replay_from(parent.log(), index).await?;
        }
        Ok(())
    }
}

fn no_space_error() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "the disk has no space for a copy of the shard")
}
