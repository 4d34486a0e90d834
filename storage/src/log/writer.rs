//! The log's writer thread, which implements group commit.
//!
//! It stores each batch of queued writes with one write and one sync, then runs the callbacks in
//! order.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    clock::now,
    compaction::{Compaction, EntryFilter, Relocation},
    disk::Disk,
    format::{LOG_GROUP, RECORD_HEADER_BYTES, RecordHeader, RecordKind, body},
    recovery::open::roll_segment,
    segment::{ActiveSegment, Segment, segment_path},
    shared::{Inner, QueuedWrite, Shared, WriteOp, WriterState, entry_locations, record_bytes},
    sync_watermark::SyncedOffset,
};
use crate::{
    Error, GroupId, LogEntry,
    encryption::{Encryptor, NO_KEY},
    error::io_error,
    metrics,
};

/// If the last sync had at least this many writes, the log is considered busy and delays the next
/// sync to collect a larger batch. Smaller batches come from a few clients that wait for each
/// write, and a delay would only slow them down.
const MIN_WRITES_TO_LINGER: usize = 32;
/// Size in bytes of the body of a head record, which stores the sequence number of the log's first
/// segment.
const HEAD_BODY_BYTES: usize = 8;
/// Minimum time between the previous sync and a sync that only checks whether the disk works. Such
/// checks therefore add no syncs to a busy log, and at most one sync per second to an idle log.
const MIN_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// State owned by the log's writer thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    active: ActiveSegment,
    /// The record number of each Raft group's last log record. Each group numbers its records
    /// consecutively.
    record_numbers: BTreeMap<GroupId, u64>,
    buffer: Vec<u8>,
    compaction: Option<Compaction>,
    /// Number of writes in the log's most recent sync, and the time at which that sync started.
    last_sync: Option<(usize, Instant)>,
    /// Whether the current segment ends with a sync mark: an empty record that shows that all
    /// earlier records are durable.
    ends_with_sync_mark: bool,
    /// The offset most recently written to the watermark file, which records how far the log is
    /// synced.
    last_watermark: SyncedOffset,
    /// Time of the last sync that was done only to check that the disk works.
    probed_at: Option<Instant>,
}

/// The log compaction work for one batch of writes: entries to copy out of old segments, and
/// segments to delete. The writer thread does this work together with the normal writes.
#[derive(Default)]
struct Maintenance {
    relocations: Vec<Relocation>,
    dead_segments: Vec<u64>,
}

/// A guard that marks the log as failed if one of its threads panics. The node then handles the
/// panic like a disk failure.
pub(super) struct FailOnPanic(pub(super) Arc<Shared>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(thread = std::thread::current().name(), "log thread panicked");
            enter_fail_safe(&self.0, &Error::FailSafe, Vec::new());
        }
    }
}

impl Writer {
    /// Creates the writer for an opened log.
    pub(super) fn new(shared: Arc<Shared>, disk: Arc<dyn Disk>, active: ActiveSegment) -> Writer {
        let record_numbers =
            shared.inner.lock().written.iter().map(|(id, g)| (*id, g.record_number)).collect();
        let last_watermark = active.synced_offset();
        Writer {
            shared,
            disk,
            active,
            record_numbers,
            buffer: Vec::new(),
            compaction: None,
            last_sync: None,
            ends_with_sync_mark: false,
            last_watermark,
            probed_at: None,
        }
    }

    /// Writes until the log is closed or a write fails.
    pub(super) fn run(mut self) {
        let shared = self.shared.clone();
        let _guard = FailOnPanic(shared.clone());
        shared.inner.lock().writer_thread = Some(std::thread::current().id());
        while let Some(mut writes) = self.next_batch() {
            if let Err(error) = self.step(&mut writes) {
                return enter_fail_safe(&shared, &error, writes);
            }
        }
        if let Err(error) = self.close() {
            enter_fail_safe(&shared, &error, Vec::new());
        }
    }

    /// Waits for work. Returns the next writes, which are empty if only maintenance is due, or
    /// `None` if the log is closing.
    fn next_batch(&mut self) -> Option<Vec<QueuedWrite>> {
        let shared = self.shared.clone();
        let mut inner = shared.inner.lock();
        while inner.queue.is_empty() {
            if inner.is_closed {
                return None;
            }
            if self.needs_maintenance(&inner) {
                return Some(Vec::new());
            }
            inner.writer_state = WriterState::Idle;
            shared.work_available.wait(&mut inner);
            inner.writer_state = WriterState::Busy;
        }
        if let Some(due) = self.due() {
            while !inner.is_closed
                && inner.queue_bytes < shared.config.max_batch_bytes
                && now() < due
            {
                inner.writer_state = WriterState::Lingering;
                shared.work_available.wait_until(&mut inner, due);
                inner.writer_state = WriterState::Busy;
            }
        }
        let mut writes = Vec::new();
        let mut bytes = 0;
        while let Some(write) = inner.queue.front() {
            if !writes.is_empty() && bytes + write.bytes > shared.config.max_batch_bytes {
                break;
            }
            bytes += write.bytes;
            writes.extend(inner.queue.pop_front());
        }
        inner.queue_bytes -= bytes;
        metrics::log_queue(inner.queue.len(), inner.queue_bytes);
        drop(inner);
        shared.queue_not_full.notify_all();
        Some(writes)
    }

    /// Returns the earliest time at which a busy log may sync again. Returns `None` if the log is
    /// not busy and may sync immediately.
    fn due(&self) -> Option<Instant> {
        let (writes, started_at) = self.last_sync?;
        (writes >= MIN_WRITES_TO_LINGER).then(|| started_at + self.shared.config.min_sync_interval)
    }

    fn needs_maintenance(&self, inner: &Inner) -> bool {
        let active = self.active.sequence;
        self.compaction.is_some()
            || inner.needs_roll
            || !inner.dead_segments(active).is_empty()
            || inner.next_segment_to_compact(active, &self.shared.config).is_some()
            || inner.next_segment_to_reencrypt().is_some()
    }

    fn step(&mut self, writes: &mut Vec<QueuedWrite>) -> Result<(), Error> {
        // The encryptor prevents its storage key from being destroyed. Hold it until the log has
        // recorded that the new entries use this key.
        let encryptor = self.shared.config.keys.encryptor();
        let maintenance = self.maintenance()?;
        let (relocation_offsets, write_offsets) = self.write(&maintenance, writes, &encryptor)?;
        if writes.iter().any(|write| matches!(write.op, WriteOp::Probe)) {
            self.probe()?;
        }
        // A sync succeeds even if the file was deleted or moved, but the next start would not find
        // the data.
        let path = segment_path(&self.shared.config.dir, self.active.sequence);
        self.active.file.check_path(&path).map_err(|source| io_error("write", &path, source))?;
        let idle =
            self.apply(&maintenance, &relocation_offsets, writes, &write_offsets, &encryptor);
        drop(encryptor);
        for write in writes.drain(..) {
            (write.done)(Ok(()));
        }
        self.update_watermark()?;
        self.remove_segments(&maintenance.dead_segments)?;
        if idle { self.write_sync_mark() } else { Ok(()) }
    }

    /// Checks that the disk works by rewriting and syncing the watermark file. Does nothing if
    /// another sync started recently.
    fn probe(&mut self) -> Result<(), Error> {
        let latest = self.probed_at.max(self.last_sync.map(|(_, started_at)| started_at));
        if latest.is_some_and(|started_at| now() < started_at + MIN_PROBE_INTERVAL) {
            return Ok(());
        }
        self.probed_at = Some(now());
        self.shared.watermark.write(self.last_watermark)?;
        self.shared.watermark.sync()
    }

    fn maintenance(&mut self) -> Result<Maintenance, Error> {
        if std::mem::take(&mut self.shared.inner.lock().needs_roll) {
            self.roll()?;
        }
        let mut maintenance = Maintenance::default();
        {
            let inner = self.shared.inner.lock();
            maintenance.dead_segments = inner.dead_segments(self.active.sequence);
            if self.compaction.is_none() && maintenance.dead_segments.is_empty() {
                let to_compact =
                    inner.next_segment_to_compact(self.active.sequence, &self.shared.config);
                let to_reencrypt = || {
                    let filter = EntryFilter::KeyOlderThan(inner.reencrypt_below);
                    inner.next_segment_to_reencrypt().map(|segment| (segment, filter))
                };
                let next =
                    to_compact.map(|segment| (segment, EntryFilter::All)).or_else(to_reencrypt);
                self.compaction =
                    next.map(|(segment, filter)| Compaction::new(&inner, segment, filter));
            }
        }
        if let Some(compaction) = &mut self.compaction {
            maintenance.relocations = compaction.step(&self.shared)?;
            if compaction.is_done() {
                self.compaction = None;
            }
        }
        Ok(maintenance)
    }

    /// Writes one batch to the log and syncs it. Returns two lists of record offsets: one for the
    /// entries that compaction copied, and one for the new `writes`.
    fn write(
        &mut self,
        maintenance: &Maintenance,
        writes: &[QueuedWrite],
        encryptor: &Encryptor,
    ) -> Result<(Vec<u64>, Vec<u64>), Error> {
        let overhead = encryptor.overhead();
        let relocated = maintenance
            .relocations
            .iter()
            .map(|relocated| relocated.record_bytes(overhead))
            .sum::<usize>();
        let head = if maintenance.dead_segments.is_empty() {
            0
        } else {
            RECORD_HEADER_BYTES + HEAD_BODY_BYTES
        };
        let bytes = writes.iter().map(|write| record_bytes(&write.op, overhead));
        let bytes = relocated + head + bytes.sum::<usize>();
        if bytes == 0 {
            return Ok((Vec::new(), vec![0; writes.len()]));
        }
        if self.active.end + bytes as u64 > self.shared.config.segment_bytes {
            self.roll()?;
        }
        self.buffer.clear();
        self.buffer.reserve(bytes);
        // Write the entries copied by compaction before the new writes of this batch. The copies
        // show the log as it was before those writes, so recovery must replay the copies first.
        let relocated = maintenance
            .relocations
            .iter()
            .map(|relocated| self.push_relocation(relocated, encryptor))
            .collect();
        if let Some(last) = maintenance.dead_segments.last() {
            let first = last + 1;
            self.push_record(RecordKind::Head, LOG_GROUP, |out| {
                out.extend_from_slice(&first.to_le_bytes())
            });
        }
        let write_offsets = writes.iter().map(|write| self.push_write(write, encryptor)).collect();
        let started_at = now();
        self.flush()?;
        metrics::log_synced(writes.len(), bytes, now().saturating_duration_since(started_at));
        self.last_sync = Some((writes.len(), started_at));
        if self.buffer.capacity() > 2 * self.shared.config.max_batch_bytes {
            self.buffer = Vec::new();
        }
        Ok((relocated, write_offsets))
    }

    fn push_record(
        &mut self,
        kind: RecordKind,
        group: GroupId,
        body: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        self.push_record_with_key(kind, group, NO_KEY, body)
    }

    fn push_record_with_key(
        &mut self,
        kind: RecordKind,
        group: GroupId,
        key_id: u32,
        body: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let offset = self.active.end + self.buffer.len() as u64;
        let record_number = match (kind, group) {
            (_, LOG_GROUP) => 0,
            (RecordKind::Drop, _) => self.record_numbers.remove(&group).unwrap_or(0) + 1,
            _ => {
                let number = self.record_numbers.entry(group).or_default();
                *number += 1;
                *number
            }
        };
        let synced_offset =
            u32::try_from(self.active.synced).expect("segments are smaller than 4 GiB");
        let header = RecordHeader { kind, group, record_number, key_id, synced_offset };
        self.active.chain.append_record(&mut self.buffer, header, body);
        offset
    }

    fn push_entries(
        &mut self,
        kind: RecordKind,
        group: GroupId,
        entries: &[LogEntry],
        encryptor: &Encryptor,
    ) -> u64 {
        let key_id = encryptor.key();
        self.push_record_with_key(kind, group, key_id, |out| {
            body::encode_entries(out, group, entries, encryptor)
        })
    }

    fn push_relocation(&mut self, relocation: &Relocation, encryptor: &Encryptor) -> u64 {
        self.push_entries(RecordKind::Relocated, relocation.group, &relocation.entries, encryptor)
    }

    fn push_write(&mut self, write: &QueuedWrite, encryptor: &Encryptor) -> u64 {
        let group = write.group;
        match &write.op {
            WriteOp::Append(entries) => {
                self.push_entries(RecordKind::Entries, group, entries, encryptor)
            }
            WriteOp::Vote(vote) => {
                self.push_record(RecordKind::Vote, group, |out| out.extend_from_slice(vote))
            }
            WriteOp::Truncate(last) => self
                .push_record(RecordKind::Truncate, group, |out| body::encode_truncate(out, *last)),
            WriteOp::Purge(up_to) => {
                self.push_record(RecordKind::Purge, group, |out| body::encode_position(out, *up_to))
            }
            WriteOp::Drop => self.push_record(RecordKind::Drop, group, |_| ()),
            WriteOp::Noop | WriteOp::Probe => 0,
        }
    }

    fn flush(&mut self) -> Result<(), Error> {
        let active = &mut self.active;
        let path = || segment_path(&self.shared.config.dir, active.sequence);
        if crate::injected_bug::InjectedBug::AckBeforeSync.is_enabled() {
            // Deliberate bug for chaos tests: sync before writing instead of after. This batch is
            // then acknowledged before it is durable.
            active.file.sync_data().map_err(|source| io_error("fdatasync", &path(), source))?;
        }
        let result = active.file.write_at(&self.buffer, active.end);
        result.map_err(|source| io_error("write", &path(), source))?;
        if !crate::injected_bug::InjectedBug::AckBeforeSync.is_enabled() {
            active.file.sync_data().map_err(|source| io_error("fdatasync", &path(), source))?;
        }
        active.end += self.buffer.len() as u64;
        active.synced = active.end;
        self.ends_with_sync_mark = false;
        Ok(())
    }

    fn apply(
        &self,
        maintenance: &Maintenance,
        relocated: &[u64],
        writes: &[QueuedWrite],
        write_offsets: &[u64],
        encryptor: &Encryptor,
    ) -> bool {
        let mut guard = self.shared.inner.lock();
        let inner = &mut *guard;
        let segment = self.active.sequence;
        if let Some(active) = inner.segments.get_mut(&segment) {
            active.bytes = self.active.end;
        }
        for (relocated, offset) in maintenance.relocations.iter().zip(relocated) {
            if let Some(written) = inner.written.get_mut(&relocated.group) {
                for (index, location) in
                    entry_locations(segment, *offset, &relocated.entries, encryptor)
                {
                    written.relocate(index, location, &mut inner.usage);
                    metrics::log_bytes_relocated(location.bytes());
                }
            }
        }
        let cache_bytes = self.shared.config.group_cache_bytes(inner.visible.len());
        for (write, offset) in writes.iter().zip(write_offsets) {
            inner.apply(write, segment, *offset, encryptor);
            if let Some(visible) = inner.visible.get_mut(&write.group) {
                visible.evict(cache_bytes, write.write_id);
            }
        }
        for (group, number) in &self.record_numbers {
            if let Some(written) = inner.written.get_mut(group) {
                written.record_number = *number;
            }
        }
        metrics::log_segments(inner.segments.len(), inner.usage.total_live_bytes());
        inner.queue.is_empty()
    }

    /// Deletes the files of log segments that are no longer needed. Before this call, the log must
    /// contain a record that names a later segment as the log's first segment.
    fn remove_segments(&mut self, dead_segments: &[u64]) -> Result<(), Error> {
        for segment in dead_segments {
            {
                let mut inner = self.shared.inner.lock();
                inner.segments.remove(segment);
                inner.usage.remove_segment(*segment);
            }
            let path = segment_path(&self.shared.config.dir, *segment);
            match self.disk.remove(&path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                result => result.map_err(|source| io_error("remove", &path, source))?,
            }
        }
        Ok(())
    }

    /// Writes to the watermark file how far the log is synced. This runs after the callbacks of the
    /// synced writes, so that the callbacks are not delayed.
    fn update_watermark(&mut self) -> Result<(), Error> {
        if crate::injected_bug::InjectedBug::AckBeforeSync.is_enabled() {
            // The `AckBeforeSync` bug is enabled on purpose, so that chaos tests can check that
            // they detect lost writes. Do not update the watermark file, because recovery would
            // then report the loss before the tests could detect it.
            return Ok(());
        }
        let synced = self.active.synced_offset();
        if std::mem::replace(&mut self.last_watermark, synced) == synced {
            return Ok(());
        }
        self.shared.watermark.write(synced)
    }

    /// Appends an empty record that shows that all earlier records are synced. The writer does this
    /// when the log is idle, so that recovery knows the synced offset even without the watermark
    /// file.
    fn write_sync_mark(&mut self) -> Result<(), Error> {
        if self.ends_with_sync_mark
            || self.active.end + RECORD_HEADER_BYTES as u64 > self.shared.config.segment_bytes
        {
            return Ok(());
        }
        self.buffer.clear();
        self.push_record(RecordKind::SyncMark, LOG_GROUP, |_| ());
        let active = &mut self.active;
        let path = || segment_path(&self.shared.config.dir, active.sequence);
        let result = active.file.write_at(&self.buffer, active.end);
        result.map_err(|source| io_error("write", &path(), source))?;
        active.end += self.buffer.len() as u64;
        self.ends_with_sync_mark = true;
        Ok(())
    }

    fn roll(&mut self) -> Result<(), Error> {
        let (dir, active) = (&self.shared.config.dir, &self.active);
        let path = segment_path(dir, active.sequence);
        if active.end > active.synced {
            active.file.sync_data().map_err(|source| io_error("fdatasync", &path, source))?;
        }
        let (first, summaries) = {
            let inner = self.shared.inner.lock();
            let summaries: Vec<_> =
                inner.written.iter().map(|(id, group)| group.summary(*id)).collect();
            (inner.segments.keys().next().copied().unwrap_or(active.sequence), summaries)
        };
        let next = roll_segment(&*self.disk, &self.shared.config, active, first, &summaries)?;
        // Truncate the finished segment to release the preallocated space that it did not use.
        active.file.set_len(active.end).map_err(|source| io_error("truncate", &path, source))?;
        let segment = Segment { file: next.file.clone(), bytes: next.end };
        // Reopen the finished segment through the cache of open files. The cache can then close the
        // segment's file descriptor while the segment is not in use.
        let file = self.disk.open(&path).map_err(|source| io_error("open", &path, source))?;
        let sealed = Segment { file, bytes: active.end };
        let mut inner = self.shared.inner.lock();
        inner.segments.insert(active.sequence, sealed);
        inner.segments.insert(next.sequence, segment);
        drop(inner);
        self.active = next;
        self.ends_with_sync_mark = false;
        Ok(())
    }

    fn close(&mut self) -> Result<(), Error> {
        self.write_sync_mark()?;
        let path = segment_path(&self.shared.config.dir, self.active.sequence);
        let sync_result = self.active.file.sync_data();
        sync_result.map_err(|source| io_error("fdatasync", &path, source))?;
        self.active.synced = self.active.end;
        self.update_watermark()?;
        self.shared.watermark.sync()
    }
}

/// Permanently stops all writing. Writes in progress fail with `error`, and queued writes with
/// `Error::FailSafe`.
fn enter_fail_safe(shared: &Shared, error: &Error, writes: Vec<QueuedWrite>) {
    tracing::error!(
        %error,
        "log write failed, rejecting all writes: fix the disk, then restart the node"
    );
    metrics::log_fail_safe();
    let queued = {
        let mut inner = shared.inner.lock();
        inner.failure = Some(error.clone());
        inner.queue_bytes = 0;
        std::mem::take(&mut inner.queue)
    };
    shared.queue_not_full.notify_all();
    for write in writes {
        (write.done)(Err(error.clone()));
    }
    for write in queued {
        (write.done)(Err(Error::FailSafe));
    }
}
