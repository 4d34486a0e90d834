//! Implements openraft's log storage on top of [`LogStore`].
//!
//! An entry's payload on disk is one of:
//!
//! - Empty, for a blank entry.
//! - A command batch. Its first byte is the batch version, which is below 0x80.
//! - [`MEMBERSHIP_TAG`], followed by the membership as MessagePack.
//!
//! The vote record is MessagePack, and holds the vote, the incarnation and the [`AppliedHistory`].
//! Raft saves a vote before it appends any entry, so the record always identifies the log's
//! incarnation.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use heliograph_storage::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, StoreHealth, WriteCallback,
};
use openraft::{
    EntryPayload, LogState, RaftLogReader,
    entry::RaftEntry,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    append_tracer::AppendTracer,
    history::AppliedHistory,
    types::{CommittedLeaderId, Entry, EntryData, LogId, Payload, TypeConfig, Vote},
};
use crate::{metadata::group_ids::shard_of, runtime::write_durably, telemetry::traces::Tracer};

/// First byte of a membership payload. Command batches start with a lower version byte.
const MEMBERSHIP_TAG: u8 = 0x80;

/// Maximum size of the entries returned by one log read. 1 MiB is a quarter of a transport frame,
/// so an append request with its headers always fits in one frame.
const MAX_READ_BYTES: usize = 1024 * 1024;

/// Minimum time between two disk writes of the summary of applied entries, as long as the Raft term
/// is unchanged. No request waits for these writes, but each one causes a disk sync.
const HISTORY_SAVE_INTERVAL: Duration = Duration::from_millis(250);

/// The data that the log store keeps together with a group's Raft vote: the vote itself and a
/// summary of the applied entries.
#[derive(Default)]
struct VoteRecord {
    vote: Option<Vote>,
    history: AppliedHistory,
    saved_at: Option<Instant>,
    /// Whether the replica has stopped, so that its summary of applied entries must no longer be
    /// saved. A later write could recreate a group that was deleted.
    is_closed: bool,
}

/// A handle to one group's entries and vote in the node's shared log store.
#[derive(Clone)]
pub(crate) struct GroupLog {
    store: Arc<dyn LogStore>,
    group: GroupId,
    incarnation: u32,
    appended_bytes: Arc<AtomicU64>,
    record: Arc<Mutex<VoteRecord>>,
    /// Measures how long the log entries of traced messages take to reach the disk. `None` if
    /// message tracing is disabled.
    append_tracer: Option<Arc<AppendTracer>>,
}

impl GroupLog {
    pub(crate) fn new(store: Arc<dyn LogStore>, group: GroupId, incarnation: u32) -> Self {
        // Ignore a stored vote that cannot be decoded. The error is reported later, when Raft reads
        // the vote.
        let stored = store.group(group).vote.and_then(|bytes| decode_record(&bytes).ok());
        let record = stored.map_or_else(VoteRecord::default, |(vote, _, history)| VoteRecord {
            vote: Some(vote),
            history,
            ..VoteRecord::default()
        });
        Self {
            store,
            group,
            incarnation,
            appended_bytes: Arc::default(),
            record: Arc::new(Mutex::new(record)),
            append_tracer: None,
        }
    }

    /// Returns the summary of the applied entries, including those applied before a restart.
    pub(crate) fn history(&self) -> AppliedHistory {
        self.record.lock().history.clone()
    }

    /// Returns the position of the last applied entry.
    pub(super) fn last_applied(&self) -> Option<LogPosition> {
        self.record.lock().history.last()
    }

    /// Adds a log entry to the summary of applied entries. Writes the summary to disk in the
    /// background if a save is due.
    pub(super) fn record_applied(&self, log_id: &LogId, commands: Option<&[u8]>) {
        let mut record = self.record.lock();
        let is_significant = record.history.record(position(log_id), commands);
        let is_due = || record.saved_at.is_none_or(|at| at.elapsed() >= HISTORY_SAVE_INTERVAL);
        if !record.is_closed && (is_significant || is_due()) {
            record.saved_at = Some(Instant::now());
            // Ignore the result of this write. If it fails, the next log append also fails and
            // reports the error.
            self.write_record(&record, Box::new(drop));
        }
    }

    /// Stops the background writes that save the summary of applied entries to disk.
    pub(crate) fn close_history(&self) {
        self.record.lock().is_closed = true;
    }

    /// Queues a disk write of the Raft vote and the data stored with it. The caller must hold the
    /// lock on `record`, which keeps the writes in order.
    fn write_record(&self, record: &VoteRecord, done: WriteCallback) {
        let Some(vote) = &record.vote else { return };
        let bytes = encode_record(vote, self.incarnation, &record.history);
        self.store.save_vote(self.group, bytes, done);
    }

    /// Returns whether this replica has accepted another leader for the term of `leader`.
    ///
    /// Raft elects one leader per term, so this happens only if a voter has forgotten its vote.
    pub(crate) fn has_other_leader(&self, leader: &Vote) -> bool {
        self.record.lock().vote.is_some_and(|local| {
            let is_same_term = local.leader_id.term == leader.leader_id.term;
            local.committed
                && leader.committed
                && is_same_term
                && local.leader_id != leader.leader_id
        })
    }

    /// Returns the term of the last vote, or 0.
    pub(crate) fn term(&self) -> u64 {
        self.record.lock().vote.map_or(0, |vote| vote.leader_id.term)
    }

    /// Returns the term of the entry at `index`, or `None` if the log does not hold that entry.
    pub(crate) async fn term_at(&self, index: u64) -> Result<Option<u64>, Error> {
        match self.store.read(self.group, index..index.saturating_add(1), 1).await {
            Err(Error::Purged { .. }) => Ok(None),
            entries => Ok(entries?.first().map(|entry| entry.position.term)),
        }
    }

    /// Enables message tracing for this log if `tracer` is set and the group is a shard.
    pub(crate) fn with_tracer(self, tracer: Option<&Tracer>) -> Self {
        let append_tracer = tracer.zip(shard_of(self.group));
        let append_tracer =
            append_tracer.map(|(tracer, shard)| Arc::new(AppendTracer::new(tracer.clone(), shard)));
        Self { append_tracer, ..self }
    }

    /// Returns the append tracer if message tracing is enabled.
    pub(super) fn append_tracer(&self) -> Option<&AppendTracer> {
        self.append_tracer.as_deref()
    }

    /// Opens the log of `group` for the replica that wrote it. The replica's incarnation
    /// (generation number) is read from `store`.
    pub(crate) fn open_existing(store: Arc<dyn LogStore>, group: GroupId) -> io::Result<Self> {
        let incarnation = Self::stored_incarnation(store.as_ref(), group)?.unwrap_or(0);
        Ok(Self::new(store, group, incarnation))
    }

    /// Returns the incarnation (generation number) of the replica that wrote the log of `group`, or
    /// `None` if no replica has written the log.
    pub(crate) fn stored_incarnation(
        store: &dyn LogStore,
        group: GroupId,
    ) -> io::Result<Option<u32>> {
        let state = store.group(group);
        match state.vote {
            Some(bytes) => Ok(Some(decode_record(&bytes)?.1)),
            None if state.purged.is_some() => Ok(None),
            None => Ok(state.last.map(|_| 0)),
        }
    }

    /// Returns `true` if the log of `group` is a copy for a shard split that was not completed.
    /// Such a log starts after a snapshot and has no vote.
    pub(crate) fn holds_incomplete_fork(store: &dyn LogStore, group: GroupId) -> bool {
        let state = store.group(group);
        state.vote.is_none() && state.purged.is_some() && store.corruption(group).is_none()
    }

    /// Returns `true` if this log is a copy for a shard split that was not completed.
    pub(crate) fn is_incomplete_fork(&self) -> bool {
        Self::holds_incomplete_fork(self.store.as_ref(), self.group)
    }

    /// Appends the entries of `source` that follow this log's last entry, up to and including index
    /// `last`, and returns them. Copies at least one entry and at most `MAX_READ_BYTES`. Does not
    /// wait for the disk.
    pub(super) async fn copy_from(&self, source: &Self, last: u64) -> io::Result<Vec<Entry>> {
        let next = self.last_index().map_or(0, |index| index + 1);
        let entries = source.store.read(source.group, next..last + 1, MAX_READ_BYTES).await;
        let entries = entries.map_err(io::Error::other)?;
        if entries.first().is_none_or(|entry| entry.position.index != next) {
            return Err(io::Error::other("the log no longer contains the entries to copy"));
        }
        // Ignore the result of this write. If it fails, the next write fails too.
        self.store.append(self.group, entries.clone(), Box::new(drop));
        entries.into_iter().map(decode_entry).collect()
    }

    /// Turns a copied log into the log of a replica, by writing a vote after its entries. The vote
    /// is for no replica, so the group's first leader has a higher term than the copied entries.
    ///
    /// The replica inherits the history of `parent`. If a cluster forgets a split and creates
    /// another shard with the same id, the histories of the two shards therefore conflict.
    pub(crate) async fn complete_fork(&self, parent: &Self) -> io::Result<()> {
        let last = self.state().last;
        if let Some(history) = last.map(|last| parent.history().up_to(last)) {
            self.record.lock().history = history;
        }
        let term = last.map_or(0, |last| last.term);
        self.clone().save_vote(&Vote::new(term, 0)).await
    }

    /// Returns the incarnation (generation number) of the replica that owns this log.
    pub(crate) fn incarnation(&self) -> u32 {
        self.incarnation
    }

    /// Returns the number of payload bytes appended since the log was opened.
    pub(crate) fn appended_bytes(&self) -> u64 {
        self.appended_bytes.load(Ordering::Relaxed)
    }

    /// Returns the approximate size of the entries after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        self.store.bytes_after(self.group, index)
    }

    /// Returns the index of the last entry before the final `bytes` bytes of the log, or 0 if the
    /// log is shorter.
    pub(crate) fn index_before(&self, bytes: u64) -> u64 {
        self.store.index_before_tail(self.group, bytes)
    }

    /// Returns `true` if the group's log has neither a vote nor any entries.
    pub(crate) fn is_uninitialized(&self) -> bool {
        let group = self.store.group(self.group);
        group.vote.is_none() && group.last.is_none()
    }

    /// Returns the index of the last entry, even if that entry has been purged.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.store.group(self.group).last.map(|position| position.index)
    }

    /// Returns the group's stored vote, last purged position and last position.
    pub(crate) fn state(&self) -> GroupLogState {
        self.store.group(self.group)
    }

    /// Returns the number of records of this group that the log store has synced to disk.
    pub(crate) fn durable_records(&self) -> u64 {
        self.store.durable_record_count(self.group)
    }

    /// Returns `true` if the log store still accepts writes.
    pub(crate) fn is_healthy(&self) -> bool {
        matches!(self.store.health(), StoreHealth::Healthy)
    }

    /// Appends entries in a new term without an election, as if the replica `raft_id` were the
    /// leader. [`crate::recovery::quorum_recovery`] uses this on stopped nodes. Nothing else may
    /// access the log during the call.
    pub(crate) async fn force_append(
        &self,
        raft_id: u64,
        term: u64,
        payloads: Vec<Payload>,
    ) -> io::Result<()> {
        // Mark the vote as committed, which in openraft means that the election was won. Only an
        // elected leader can write entries in a term.
        self.clone().save_vote(&Vote::new_committed(term, raft_id)).await?;
        let next = self.last_index().map_or(0, |last| last + 1);
        let mut entries = Vec::new();
        for (index, payload) in (next..).zip(payloads) {
            let position = LogPosition { term, index };
            entries.push(LogEntry { position, payload: encode_payload(payload)? });
        }
        let appended = self.write_durably(|store, done| store.append(self.group, entries, done));
        appended.await.map_err(io::Error::other)
    }

    /// Initializes an empty log for a restore from a [`crate::recovery::backup`].
    ///
    /// The log starts after `position`, as if all earlier entries had been purged. The stored vote
    /// names `raft_id` as the leader of that position's term.
    pub(crate) async fn initialize_at(&self, raft_id: u64, position: &LogId) -> io::Result<()> {
        self.clone().save_vote(&Vote::new_committed(*position.leader_id, raft_id)).await?;
        self.purge_up_to(position).await.map_err(io::Error::other)
    }

    /// Returns the index of the last purged entry.
    pub(crate) fn purged_index(&self) -> Option<u64> {
        self.store.group(self.group).purged.map(|position| position.index)
    }

    async fn write_durably(
        &self,
        write: impl FnOnce(&dyn LogStore, WriteCallback),
    ) -> Result<(), Error> {
        write_durably(self.store.as_ref(), write).await
    }

    /// Waits until all appended entries are durable on this node. An entry can be applied earlier,
    /// once a majority of other replicas has it.
    pub(crate) async fn flush(&self) -> Result<(), Error> {
        // Append an empty list of entries and wait for it. A group's writes complete in order, so
        // all earlier appends are then durable too.
        self.write_durably(|store, done| store.append(self.group, Vec::new(), done)).await
    }

    /// Makes the log continue from a received snapshot. If the log does not contain the entry
    /// `snapshot`, it is durably reset to start after that entry.
    ///
    /// Call this before installing the snapshot. `applied` is the last entry applied so far.
    /// Discarding the entries after `applied` is safe, because each of them is in the snapshot or
    /// was never committed.
    ///
    /// A log that ends before `applied` is corrupt. It is left unchanged, so that the corruption is
    /// still detected.
    pub(crate) async fn align_with_snapshot(
        &self,
        snapshot: Option<LogId>,
        applied: Option<LogId>,
    ) -> io::Result<()> {
        let Some(snapshot) = snapshot.filter(|_| snapshot > applied) else { return Ok(()) };
        let last = self.state().last.map(|last| last.index);
        if self.purged_index().is_some_and(|purged| purged >= snapshot.index)
            || last < applied.map(|applied| applied.index)
        {
            return Ok(());
        }
        let mut log = self.clone();
        let entries = log.limited_get_log_entries(snapshot.index, snapshot.index + 1).await?;
        if entries.first().is_some_and(|entry| entry.log_id == snapshot) {
            return Ok(());
        }
        log.truncate_after(applied).await?;
        self.purge_up_to(&snapshot).await.map_err(io::Error::other)
    }

    /// Purges the entries up to and including `up_to`, and waits until the purge is durable.
    pub(crate) async fn purge_up_to(&self, up_to: &LogId) -> Result<(), Error> {
        let up_to = position(up_to);
        self.write_durably(|store, done| store.purge(self.group, up_to, done)).await
    }
}

pub(crate) fn log_id(position: LogPosition) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(position.term), index: position.index }
}

pub(crate) fn position(log_id: &LogId) -> LogPosition {
    LogPosition { term: *log_id.leader_id, index: log_id.index }
}

fn encode_record(vote: &Vote, incarnation: u32, history: &AppliedHistory) -> Bytes {
    let bytes = rmp_serde::to_vec(&(vote, incarnation, history));
    bytes.expect("serializing plain data to memory cannot fail").into()
}

fn decode_record(bytes: &[u8]) -> io::Result<(Vote, u32, AppliedHistory)> {
    rmp_serde::from_slice(bytes).map_err(io::Error::other)
}

pub(super) fn encode_payload(payload: Payload) -> io::Result<Bytes> {
    match payload {
        EntryPayload::Blank => Ok(Bytes::new()),
        EntryPayload::Normal(EntryData(bytes)) => Ok(bytes),
        EntryPayload::Membership(membership) => {
            let mut bytes = BytesMut::new().writer();
            bytes.get_mut().put_u8(MEMBERSHIP_TAG);
            rmp_serde::encode::write(&mut bytes, &membership).map_err(io::Error::other)?;
            Ok(bytes.into_inner().freeze())
        }
    }
}

pub(super) fn decode_payload(bytes: Bytes) -> io::Result<Payload> {
    match bytes.first() {
        None => Ok(EntryPayload::Blank),
        Some(&MEMBERSHIP_TAG) => {
            let membership = rmp_serde::from_slice(&bytes[1..]).map_err(io::Error::other)?;
            Ok(EntryPayload::Membership(membership))
        }
        Some(_) => Ok(EntryPayload::Normal(EntryData(bytes))),
    }
}

fn encode_entry(entry: Entry) -> io::Result<LogEntry> {
    Ok(LogEntry { position: position(&entry.log_id), payload: encode_payload(entry.payload)? })
}

fn decode_entry(entry: LogEntry) -> io::Result<Entry> {
    Ok(Entry::new(log_id(entry.position), decode_payload(entry.payload)?))
}

/// Fuzz target: decodes the input as a log payload and checks that a valid payload round-trips.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(input: &[u8]) {
    let Ok(payload) = decode_payload(Bytes::copy_from_slice(input)) else { return };
    let encoded = encode_payload(payload).expect("a decoded payload can be encoded");
    let decoded = decode_payload(encoded.clone()).expect("an encoded payload can be decoded");
    assert_eq!(encode_payload(decoded).expect("the payload encodes again"), encoded);
    if let Ok(applied) = super::applied::AppliedState::decode(input) {
        let _ = applied.snapshot_meta();
    }
}

impl RaftLogReader<TypeConfig> for GroupLog {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + Send,
    {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        // openraft requires this method to return every entry in the range, so read in a loop.
        // openraft itself limits the ranges that could be long.
        let mut entries = Vec::new();
        let mut next = from;
        while next < to {
            let batch = match self.store.read(self.group, next..to, MAX_READ_BYTES).await {
                Err(Error::Purged { purged }) => {
                    // Skip purged entries, because openraft expects only the entries that still
                    // exist.
                    next = purged + 1;
                    continue;
                }
                batch => batch.map_err(io::Error::other)?,
            };
            let Some(last) = batch.last() else { break };
            next = last.position.index + 1;
            for entry in batch {
                entries.push(decode_entry(entry)?);
            }
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.store.read(self.group, start..end, MAX_READ_BYTES).await;
        entries.map_err(io::Error::other)?.into_iter().map(decode_entry).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let vote = self.store.group(self.group).vote;
        vote.map(|bytes| Ok(decode_record(&bytes)?.0)).transpose()
    }
}

impl RaftLogStorage<TypeConfig> for GroupLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let group = self.store.group(self.group);
        Ok(LogState {
            last_purged_log_id: group.purged.map(log_id),
            last_log_id: group.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let saved = self.write_durably(|_, done| {
            let mut record = self.record.lock();
            record.vote = Some(*vote);
            self.write_record(&record, done);
        });
        saved.await.map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<_> = entries.into_iter().map(encode_entry).collect::<io::Result<_>>()?;
        let bytes: usize = entries.iter().map(|entry| entry.payload.len()).sum();
        self.appended_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let last = entries.last().map_or(0, |entry| entry.position.index);
        let append_tracer = self.append_tracer.clone();
        if let Some(append_tracer) = &append_tracer {
            entries.iter().for_each(|entry| append_tracer.on_appended(entry.position.index));
        }
        let done: WriteCallback = Box::new(move |result| {
            if let Some(append_tracer) = append_tracer.filter(|_| result.is_ok()) {
                append_tracer.on_durable(last);
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        self.store.append(self.group, entries, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let index = last_log_id.map(|log_id| log_id.index);
        let truncated =
            self.write_durably(|store, done| store.truncate_after(self.group, index, done));
        truncated.await.map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.purge_up_to(&log_id).await.map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::{MemoryLog, MemoryLogDisk};

    use super::*;

    #[test]
    fn vote_record_round_trips_incarnation_and_history() {
        let vote = Vote::new(3, 1 << 32);
        let history = AppliedHistory::from_entries(&[(3, "a")]);
        let record = encode_record(&vote, 7, &history);
        assert_eq!(decode_record(&record).unwrap(), (vote, 7, history));
        assert!(decode_record(&[0xC1]).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn history_within_one_term_is_saved_once_per_interval() {
        let store = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
        let open = || GroupLog::new(store.clone(), GroupId(0), 0);
        let log = open();
        log.record.lock().vote = Some(Vote::new(1, 1));
        let saved_after_applying = |index| {
            log.record_applied(&log_id(LogPosition { term: 1, index }), None);
            store.sync();
            open().last_applied().unwrap().index
        };
        assert_eq!([1, 2].map(saved_after_applying), [1, 1]);
        tokio::time::advance(HISTORY_SAVE_INTERVAL).await;
        assert_eq!([3, 4].map(saved_after_applying), [3, 3]);
    }
}
