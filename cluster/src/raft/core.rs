//! One group's applied state: its machine, its rows, and how far the log is applied.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use heliograph_storage::{
    Error, Frozen, GroupId, GroupState, RowsRead, SnapshotInfo, SnapshotStore,
};
use openraft::{EntryPayload, entry::RaftPayload};
use parking_lot::Mutex;
use tokio::sync::{RwLock, RwLockReadGuard, oneshot};

use super::{
    applied::Applied,
    backlog::Backlog,
    log_adapter::GroupLog,
    offload::offload,
    soundness::{Soundness, judge},
    types::{Entry, EntryAnswer, SnapshotMeta, StoredMembership},
};
use crate::{
    machine::{self, CommandBatch, Effect, Limits, Released, Removal, ShardMachine, Tally},
    meta::{MetaCommand, MetaMachine},
    model::ShardId,
    shard_handle::{ShardObserver, Stored},
    topology::Topology,
    watch,
};

/// What a group's entries mean, and who hears of it.
pub(crate) enum GroupKind {
    /// The meta group; the topology goes to the watch.
    Meta(watch::Sender<Option<Arc<Topology>>>),
    /// A shard; its effects go to the observer.
    Shard {
        /// Which shard.
        shard: ShardId,
        /// Limits its machine keeps.
        limits: Limits,
        /// Who hears of its effects.
        observer: Arc<dyn ShardObserver>,
    },
}

/// Who proposed an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// This replica, which leads: its actors hear of the effects.
    Here,
    /// Another one, or this one in an earlier term. A leader acts only once what came before its term
    /// is applied, so nobody listens here.
    Elsewhere,
}

enum Machine {
    Meta(MetaMachine),
    Shard(ShardMachine),
}

struct Inner {
    machine: Machine,
    applied: Applied,
}

/// One group's applied state. Entries are applied one at a time, and reads are done between two.
pub(crate) struct GroupCore {
    group: GroupId,
    kind: GroupKind,
    state: GroupState,
    snapshots: Arc<dyn SnapshotStore>,
    log: GroupLog,
    inner: Mutex<Inner>,
    applied_term: watch::Sender<u64>,
    time_ms: AtomicU64,
    /// A copy of the state machine's calendar that can be read while an entry is applied.
    calendar: Mutex<Arc<machine::Calendar>>,
    soundness: Soundness,
    backlog: Arc<Backlog>,
    /// This group's part of it, as last told.
    unwritten: AtomicUsize,
    /// Held by whatever writes the group's files; false once the replica is retired.
    working: tokio::sync::Mutex<bool>,
    /// The same of pieces of blobs, of which many are written at a time.
    pieces: RwLock<bool>,
    /// Blobs that nobody holds any more: their pieces are to be removed.
    released: Mutex<Vec<Released>>,
    /// How often a snapshot replaced the rows.
    installs: AtomicU64,
    /// The applied index and the digest of the latest checkpoints, oldest first.
    digests: Mutex<VecDeque<(u64, u128)>>,
}

impl std::fmt::Debug for GroupCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("GroupCore").field(&self.group).finish()
    }
}

/// Blobs whose pieces wait to be removed; those past it are found by the sweep.
const RELEASED_MAX: usize = 65_536;
/// Maximum number of checkpoint digests to keep. At most two checkpoints are written per second,
/// and digests are compared every 30 s by default.
const DIGESTS_MAX: usize = 64;
/// Shard time between two checkpoints that all replicas write at the same index. This adds one
/// checkpoint to every ten regular ones.
const DIGEST_PERIOD_MS: u64 = 5 * 60 * 1000;
/// Offset between the periods of consecutive shards, so that they do not checkpoint at once.
const DIGEST_STAGGER_MS: u64 = 1100;

fn load_machine(
    kind: &GroupKind,
    rows: &impl RowsRead,
    applied: &Applied,
) -> Result<Machine, Error> {
    let mut machine = match kind {
        GroupKind::Meta(_) => Machine::Meta(MetaMachine::load(rows)?),
        GroupKind::Shard { limits, .. } => Machine::Shard(ShardMachine::load(rows, *limits)?),
    };
    machine.set_voters(applied);
    Ok(machine)
}

impl Machine {
    /// Tells a shard who votes.
    fn set_voters(&mut self, applied: &Applied) {
        if let Self::Shard(machine) = self {
            machine.set_voters(applied.membership.membership().get_joint_config().clone());
        }
    }
}

impl GroupCore {
    /// Opens the group's state. Where rows are older than the snapshot file (they were lost and rebuilt,
    /// or it had arrived when the node stopped) the snapshot is installed first.
    pub(crate) async fn open(
        kind: GroupKind,
        state: GroupState,
        group: GroupId,
        snapshots: Arc<dyn SnapshotStore>,
        log: GroupLog,
        backlog: Arc<Backlog>,
    ) -> Result<Self, io::Error> {
        let durable = state.durable_applied().map(|bytes| Applied::decode(&bytes)).transpose()?;
        let mut applied = durable.unwrap_or_default();
        let snapshot = snapshots.current(group);
        let held = snapshot.as_ref().map(|info| Applied::decode(&info.applied)).transpose()?;
        let held = held.unwrap_or_default();
        let soundness = judge(&log.holds(), applied.index(), held.index());
        if let Some(info) = snapshot.filter(|_| held.log_id > applied.log_id) {
            // First, as when it is installed while the node runs: whenever this is interrupted, rows are never
            // past the end of the log.
            log.reach(held.log_id, applied.log_id).await?;
            let (state, snapshots) = (state.clone(), Arc::clone(&snapshots));
            let installed = offload(move || snapshots.install(&state, &info)).await;
            installed.map_err(io::Error::other)?;
            applied = held;
        }
        if let Some(log_id) = &applied.log_id {
            log.record_applied(log_id, None);
        }
        let (rows, known) = (state.clone(), applied.clone());
        let loading =
            move || load_machine(&kind, &rows.read(), &known).map(|machine| (kind, machine));
        let (kind, machine) = offload(loading).await.map_err(io::Error::other)?;
        let core = Self {
            group,
            kind,
            state,
            snapshots,
            log,
            inner: Mutex::new(Inner { machine, applied }),
            applied_term: watch::Sender::new(0),
            time_ms: AtomicU64::new(0),
            calendar: Mutex::default(),
            soundness,
            backlog,
            unwritten: AtomicUsize::new(0),
            working: tokio::sync::Mutex::new(true),
            pieces: RwLock::new(true),
            released: Mutex::default(),
            installs: AtomicU64::new(0),
            digests: Mutex::default(),
        };
        core.publish(&core.inner.lock());
        core.record_digest(core.state.durable_digest());
        Ok(core)
    }

    /// Whether log, rows and snapshot fitted together when they were opened. Asked before Raft starts.
    pub(crate) fn soundness(&self) -> Soundness {
        self.soundness
    }

    /// Reads the rows as they are. Nothing is applied meanwhile.
    pub(crate) fn read(&self, reader: &mut dyn FnMut(&dyn RowsRead)) {
        let inner = self.inner.lock();
        let rows = self.state.read();
        match &inner.machine {
            Machine::Shard(machine) => reader(&machine.over(&rows)),
            Machine::Meta(_) => reader(&rows),
        }
    }

    /// See [`crate::ShardHandle::left`].
    pub(crate) fn left(&self, fingerprint: u128, sender: u64) -> Option<Removal> {
        match &self.inner.lock().machine {
            Machine::Shard(machine) => machine.left(fingerprint, sender),
            Machine::Meta(_) => None,
        }
    }

    /// See [`crate::ShardHandle::stored`].
    pub(crate) fn stored(&self) -> Stored {
        match &self.inner.lock().machine {
            Machine::Shard(machine) => Stored {
                senders: machine.notable_senders(),
                newcomers_bytes: machine.newcomers_bytes(),
            },
            Machine::Meta(_) => Stored::default(),
        }
    }

    /// See [`crate::ShardHandle::stored_by`].
    pub(crate) fn stored_by(&self, senders: &[u64]) -> Result<Vec<Tally>, Error> {
        let inner = self.inner.lock();
        match &inner.machine {
            Machine::Shard(machine) => machine.stored_by(&self.state.read(), senders),
            Machine::Meta(_) => Ok(vec![Tally::default(); senders.len()]),
        }
    }

    /// The group's rows as they are written: without what the machine keeps in memory until it is
    /// flushed.
    pub(crate) fn state(&self) -> &GroupState {
        &self.state
    }

    /// How far the log is applied.
    pub(crate) fn applied(&self) -> Applied {
        self.inner.lock().applied.clone()
    }

    /// The term of the last applied entry; wakes when it changes.
    pub(crate) fn applied_term(&self) -> watch::Receiver<u64> {
        self.applied_term.subscribe()
    }

    /// When the next message is due; never for meta.
    pub(crate) fn next_expiry(&self) -> Result<Option<u64>, Error> {
        match &self.inner.lock().machine {
            Machine::Shard(machine) => machine.next_expiry(&self.state.read()),
            Machine::Meta(_) => Ok(None),
        }
    }

    /// Shard time, milliseconds since the Unix epoch; zero for meta.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms.load(Ordering::Relaxed)
    }

    /// Returns the mapping from shard time to dates.
    pub(crate) fn calendar(&self) -> Arc<machine::Calendar> {
        Arc::clone(&self.calendar.lock())
    }

    fn publish_time(&self, machine: &ShardMachine) {
        self.time_ms.store(machine.time_ms(), Ordering::Relaxed);
        *self.calendar.lock() = Arc::clone(machine.calendar());
    }

    /// The snapshot file, if one was written.
    pub(crate) fn current_snapshot(
        &self,
    ) -> Result<Option<(SnapshotMeta, SnapshotInfo)>, io::Error> {
        let Some(info) = self.snapshots.current(self.group) else { return Ok(None) };
        Ok(Some((Applied::decode(&info.applied)?.snapshot_meta(), info)))
    }

    /// What the snapshot file takes: the size of the state as of then.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.current(self.group).map_or(0, |info| info.bytes)
    }

    /// Waits where much more is applied than written.
    pub(crate) async fn keep_pace(&self) {
        if let Some(pause) = self.backlog.pause() {
            tokio::time::sleep(pause).await;
        }
    }

    /// Tells how much of this group is unwritten.
    fn note_unwritten(&self, inner: &Inner) {
        let fresh_bytes = match &inner.machine {
            Machine::Shard(machine) => machine.fresh_bytes(),
            Machine::Meta(_) => 0,
        };
        let now = self.state.overlay_bytes() + fresh_bytes;
        self.backlog.change(self.unwritten.swap(now, Ordering::Relaxed), now);
    }

    /// Applies one entry and answers its proposer.
    pub(crate) fn apply(&self, entry: Entry, proposer: Proposer) -> Result<EntryAnswer, io::Error> {
        let term = *entry.log_id.leader_id;
        let mut effects = Vec::new();
        let mut inner = self.inner.lock();
        let answer = match &entry.payload {
            EntryPayload::Blank => EntryAnswer::None,
            EntryPayload::Membership(_) => {
                if let Some(membership) = entry.payload.get_membership() {
                    inner.applied.membership =
                        StoredMembership::new(Some(entry.log_id), membership);
                    let Inner { machine, applied } = &mut *inner;
                    machine.set_voters(applied);
                }
                EntryAnswer::None
            }
            EntryPayload::Normal(data) => {
                self.apply_data(&mut inner, (entry.log_id.index, &data.0), proposer, &mut effects)?
            }
        };
        inner.applied.log_id = Some(entry.log_id);
        self.note_unwritten(&inner);
        // Whoever hears of the effects may read.
        drop(inner);
        let commands = match &entry.payload {
            EntryPayload::Normal(data) => Some(data.0.as_ref()),
            _ => None,
        };
        self.log.record_applied(&entry.log_id, commands);
        if let GroupKind::Shard { shard, observer, .. } = &self.kind
            && !effects.is_empty()
        {
            observer.applied(*shard, term, effects);
        }
        self.applied_term.send_if_modified(|known| std::mem::replace(known, term) != term);
        Ok(answer)
    }

    fn apply_data(
        &self,
        inner: &mut Inner,
        (index, data): (u64, &Bytes),
        proposer: Proposer,
        effects: &mut Vec<Effect>,
    ) -> Result<EntryAnswer, io::Error> {
        match &mut inner.machine {
            Machine::Meta(machine) => {
                let command = MetaCommand::decode(data).ok_or_else(unknown_entry)?;
                let outcome = machine.apply(&mut self.state.write(), command);
                self.publish(inner);
                Ok(EntryAnswer::Meta(outcome))
            }
            Machine::Shard(machine) => {
                let batch = CommandBatch::decode(data).map_err(io::Error::other)?;
                let rows = &mut self.state.write();
                let applied = match proposer {
                    Proposer::Here => machine.apply(rows, &batch),
                    Proposer::Elsewhere => {
                        machine.follow(rows, &batch).map(|()| Default::default())
                    }
                };
                let applied: machine::Applied = applied.map_err(io::Error::other)?;
                if let Some(trail) = self.log.trail() {
                    trail.applied(index, &batch.commands);
                }
                self.publish_time(machine);
                self.note_released(machine.take_released());
                *effects = applied.effects;
                Ok(EntryAnswer::Shard(applied.outcomes))
            }
        }
    }

    fn note_released(&self, blobs: Vec<Released>) {
        if !blobs.is_empty() {
            let mut released = self.released.lock();
            let room = RELEASED_MAX.saturating_sub(released.len());
            released.extend(blobs.into_iter().take(room));
        }
    }

    /// The blobs that nobody holds any more since this was last called.
    pub(crate) fn take_released(&self) -> Vec<Released> {
        std::mem::take(&mut *self.released.lock())
    }

    /// How often a snapshot replaced the rows.
    pub(crate) fn installs(&self) -> u64 {
        self.installs.load(Ordering::Acquire)
    }

    /// The right to write and remove the group's pieces of blobs; `None` once the replica is retired.
    pub(crate) async fn pieces(&self) -> Option<RwLockReadGuard<'_, bool>> {
        Some(self.pieces.read().await).filter(|is_working| **is_working)
    }

    /// Tells the outside what a reload or a meta change made of this group.
    fn publish(&self, inner: &Inner) {
        match (&inner.machine, &self.kind) {
            (Machine::Meta(machine), GroupKind::Meta(topology)) => {
                topology.send_replace(machine.topology().cloned().map(Arc::new));
            }
            (Machine::Shard(machine), _) => {
                self.publish_time(machine);
            }
            (Machine::Meta(_), GroupKind::Shard { .. }) => {
                unreachable!("load_machine pairs them")
            }
        }
    }

    /// Freezes what changed since the last checkpoint; `None` while an earlier freeze is being
    /// written.
    pub(crate) fn freeze(&self) -> Result<Option<Frozen>, Error> {
        let mut inner = self.inner.lock();
        let mut rows = self.state.write();
        if let Machine::Shard(machine) = &mut inner.machine {
            machine.flush(&mut rows)?;
        }
        rows.set_applied(inner.applied.encode());
        // What the log must hold at the next start, by its own count.
        self.state.note_log_records(self.log.durable_records());
        Ok(rows.freeze())
    }

    /// The right to write the group's files; `None` once the replica is retired.
    pub(crate) async fn working(&self) -> Option<tokio::sync::MutexGuard<'_, bool>> {
        Some(self.working.lock().await).filter(|is_working| **is_working)
    }

    /// Waits for what is being written and lets nothing be written any more: the replica's data is
    /// about to be dropped.
    pub(crate) async fn retire(&self) {
        *self.working.lock().await = false;
        *self.pieces.write().await = false;
    }

    /// Writes what changed since the last checkpoint to disk.
    pub(crate) async fn checkpoint(&self) -> Result<(), Error> {
        self.checkpoint_and_signal(()).await
    }

    /// Returns a number that changes at the same entries on all replicas, if digests are compared.
    pub(super) fn digest_period(&self) -> Option<u64> {
        let offset_ms = u64::from(self.group.0) * DIGEST_STAGGER_MS;
        let period = self.time_ms().saturating_add(offset_ms) / DIGEST_PERIOD_MS;
        self.log.saves_history().then_some(period)
    }

    /// Starts a checkpoint at exactly the current index, and returns once the rows are frozen.
    pub(super) async fn start_checkpoint(self: &Arc<Self>) {
        let (core, (signal, frozen)) = (Arc::clone(self), oneshot::channel::<()>());
        // After an error the store is in fail-safe mode, which the node reports.
        tokio::spawn(async move { drop(core.checkpoint_and_signal(signal).await) });
        let _ = frozen.await;
    }

    /// Returns the applied index and the digest of the latest checkpoints, oldest first.
    pub(crate) fn digests(&self) -> Vec<(u64, u128)> {
        self.digests.lock().iter().copied().collect()
    }

    /// Returns the applied index of the last checkpoint, or 0 if there is none.
    pub(crate) fn checkpoint_index(&self) -> u64 {
        self.digests.lock().back().map_or(0, |(index, _)| *index)
    }

    fn record_digest(&self, checkpoint: Option<(Bytes, u128)>) {
        let Some((applied, digest)) = checkpoint else { return };
        let Ok(applied) = Applied::decode(&applied) else { return };
        let mut digests = self.digests.lock();
        if digests.len() == DIGESTS_MAX {
            digests.pop_front();
        }
        digests.push_back((applied.index(), digest));
    }

    /// Writes a checkpoint, and drops `signal` as soon as further entries may be applied.
    async fn checkpoint_and_signal(&self, signal: impl Send) -> Result<(), Error> {
        // While a snapshot is written nothing can be frozen.
        let working = self.working.try_lock().ok().filter(|is_working| **is_working);
        if working.is_none() {
            return Ok(());
        }
        let Some(frozen) = self.freeze()? else { return Ok(()) };
        drop(signal);
        // Or a power cut would leave rows of entries that the log has lost.
        self.log.durable().await?;
        let state = self.state.clone();
        let committed =
            offload(move || state.commit(frozen).map(|()| state.durable_digest())).await;
        self.note_unwritten(&self.inner.lock());
        committed.map(|checkpoint| self.record_digest(checkpoint))
    }

    /// Writes a snapshot file of the state as it is now.
    pub(crate) async fn write_snapshot(&self) -> Result<(SnapshotMeta, SnapshotInfo), io::Error> {
        self.write_snapshot_in_turn(|_| std::future::ready(())).await
    }

    /// The same, but `turn` is told of the position once the rows stand still, and only when it has answered
    /// they are written. What it answers is kept until then.
    pub(crate) async fn write_snapshot_in_turn<T, F: Future<Output = T>>(
        &self,
        turn: impl FnOnce(Bytes) -> F,
    ) -> Result<(SnapshotMeta, SnapshotInfo), io::Error> {
        /// How long to wait before asking again whether a checkpoint under way has ended, or a
        /// snapshot that arrived is installed; both take tens of milliseconds.
        const PAUSE: Duration = Duration::from_millis(20);
        let (_working, frozen) = loop {
            let working = self.working().await.ok_or_else(retired)?;
            // What has arrived must stay: it holds more than the rows, and the log is purged up to it
            // before they are replaced.
            let current = self.current_snapshot()?.and_then(|(meta, _)| meta.last_log_id);
            if current <= self.applied().log_id
                && let Some(frozen) = self.freeze().map_err(io::Error::other)?
            {
                break (working, frozen);
            }
            drop(working);
            tokio::time::sleep(PAUSE).await;
        };
        let _turn = turn(self.state.applied().unwrap_or_default()).await;
        self.log.durable().await.map_err(io::Error::other)?;
        let (state, snapshots) = (self.state.clone(), Arc::clone(&self.snapshots));
        let written = offload(move || snapshots.write(&state, frozen)).await;
        self.note_unwritten(&self.inner.lock());
        let info = written.map_err(io::Error::other)?;
        Ok((Applied::decode(&info.applied)?.snapshot_meta(), info))
    }

    /// Replaces the state by a received snapshot.
    pub(crate) async fn install_snapshot(&self, info: SnapshotInfo) -> Result<(), io::Error> {
        let applied = Applied::decode(&info.applied)?;
        let _working = self.working().await.ok_or_else(retired)?;
        if let Some(log_id) = &applied.log_id {
            // The snapshot file is durable. So is, from here on, that the log begins behind it: a
            // power cut must not leave rows past the end of the log.
            self.log.purge_upto(log_id).await.map_err(io::Error::other)?;
            self.log.record_applied(log_id, None);
        }
        let (state, snapshots) = (self.state.clone(), Arc::clone(&self.snapshots));
        let installed = offload(move || snapshots.install(&state, &info)).await;
        installed.map_err(io::Error::other)?;
        let mut inner = self.inner.lock();
        inner.machine =
            load_machine(&self.kind, &self.state.read(), &applied).map_err(io::Error::other)?;
        self.installs.fetch_add(1, Ordering::Release);
        inner.applied = applied;
        self.publish(&inner);
        self.note_unwritten(&inner);
        Ok(())
    }
}

impl Drop for GroupCore {
    fn drop(&mut self) {
        self.backlog.change(*self.unwritten.get_mut(), 0);
    }
}

fn retired() -> io::Error {
    io::Error::other("this replica is retired: its data is being dropped")
}

fn unknown_entry() -> io::Error {
    io::Error::other("a committed entry is of a version this build does not know: upgrade the node")
}
