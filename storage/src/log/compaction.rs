//! Log compaction, which reclaims disk space.
//!
//! A log entry is *live* while a Raft group still needs it. Segment files without live entries are
//! deleted, oldest first. If a segment has only a few live entries, they are copied to the end of
//! the log so that the segment can be deleted. Votes and purge positions need no copying, because
//! they are written again at the start of every segment.

use std::{collections::VecDeque, io::ErrorKind, path::Path};

use bytes::Bytes;

use super::{
    config::SegmentLogConfig,
    format::{RECORD_HEADER_BYTES, align_up, body},
    report::Corruption,
    segment::segment_path,
    shared::{Inner, ReadSpan, Shared},
    written_group::EntryLocation,
};
use crate::{Error, GroupId, LogEntry, LogPosition, encryption::KeyView};

/// Maximum bytes of log entries that one compaction step copies to the end of the log. Copying this
/// much takes the writer thread a few milliseconds.
const MAX_STEP_BYTES: u64 = 1 << 20;
/// A log segment is compacted when the entries that are still needed take up at most
/// `1 / LIVE_RATIO_DIVISOR` of its size.
const LIVE_RATIO_DIVISOR: u64 = 4;
/// Number of segments of extra disk space that the log may waste before compaction is forced.
///
/// Segments are deleted oldest first, so an old segment that is still in use prevents the deletion
/// of unneeded newer ones. The log may grow to twice the size of its needed entries, plus this many
/// segments. Above that size, the oldest segment is compacted even if most of it is in use.
const MAX_PINNED_SEGMENTS: u64 = 4;

const REASON_TRUNCATED: &str = "the file ends before a synced log entry";
const REASON_UNREADABLE: &str = "a synced log entry is unreadable, or its storage key is missing";

/// Progress of relocating entries out of one segment, to free space or to retire old keys.
#[derive(Debug)]
pub(super) struct Compaction {
    segment: u64,
    filter: EntryFilter,
    remaining: VecDeque<(GroupId, u64)>,
}

/// Selects the entries that compaction copies from an old segment to the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryFilter {
    All,
    /// Selects log entries that are unencrypted, or whose encryption key has an id lower than the
    /// given one.
    KeyOlderThan(u32),
}

impl EntryFilter {
    fn matches(self, location: &EntryLocation) -> bool {
        match self {
            EntryFilter::All => true,
            EntryFilter::KeyOlderThan(key_id) => location.key_id < key_id,
        }
    }
}

/// Log entries of one Raft group that compaction copies from an old segment to the end of the log,
/// as one record.
#[derive(Debug)]
pub(super) struct Relocation {
    pub(super) group: GroupId,
    pub(super) entries: Vec<LogEntry>,
}

impl Relocation {
    /// Returns the size of the record in bytes, given the encryption `overhead` per entry.
    pub(super) fn record_bytes(&self, overhead: usize) -> usize {
        RECORD_HEADER_BYTES + align_up(body::encoded_entries_len(&self.entries, overhead))
    }
}

impl Inner {
    /// Returns the log segments that can be deleted. These are the oldest segments, up to the first
    /// segment that still holds a needed entry.
    pub(super) fn dead_segments(&self, active: u64) -> Vec<u64> {
        let older = self.segments.keys().copied().take_while(|segment| *segment != active);
        older.take_while(|segment| self.usage.live_bytes_in(*segment) == 0).collect()
    }

    /// Returns the oldest segment with entries that need re-encryption, if any.
    pub(super) fn next_segment_to_reencrypt(&self) -> Option<u64> {
        if !self.usage.has_entries_with_older_key(self.reencrypt_below) {
            return None;
        }
        let locations = self.written.values().flat_map(|written| written.locations());
        let stale = locations.filter(|(_, location)| location.key_id < self.reencrypt_below);
        stale.map(|(_, location)| location.segment).min()
    }

    /// Returns the segment that is due for compaction, if any.
    pub(super) fn next_segment_to_compact(
        &self,
        active: u64,
        config: &SegmentLogConfig,
    ) -> Option<u64> {
        let (oldest, segment) = self.segments.first_key_value()?;
        let live = self.usage.live_bytes_in(*oldest);
        if *oldest == active || live == 0 {
            return None;
        }
        let total: u64 = self.segments.values().map(|segment| segment.bytes).sum();
        let max_total =
            2 * self.usage.total_live_bytes() + MAX_PINNED_SEGMENTS * config.segment_bytes;
        (live * LIVE_RATIO_DIVISOR <= segment.bytes || total > max_total).then_some(*oldest)
    }
}

impl Compaction {
    /// Starts compacting a log segment. Lists the entries in `segment` that are still needed and
    /// match `filter`, so that later steps can copy them.
    pub(super) fn new(inner: &Inner, segment: u64, filter: EntryFilter) -> Compaction {
        let is_selected =
            move |location: &EntryLocation| location.segment == segment && filter.matches(location);
        let groups = inner.written.iter().flat_map(|(group, written)| {
            let selected = written.locations().filter(move |(_, location)| is_selected(location));
            selected.map(|(index, _)| (*group, index))
        });
        Compaction { segment, filter, remaining: groups.collect() }
    }

    /// Returns `true` if compaction has no more log entries to copy out of this segment.
    pub(super) fn is_done(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Reads the next batch of log entries that compaction must copy from the old segment to the
    /// end of the log. If an entry is unreadable, marks the entry's Raft group as corrupt.
    pub(super) fn step(&mut self, shared: &Shared) -> Result<Vec<Relocation>, Error> {
        let (spans, keys) = {
            let inner = shared.inner.lock();
            // Decrypt with the keyring's present keys. They are sufficient for every log entry that
            // is still needed, because a key is destroyed only after all such entries are
            // re-encrypted.
            (self.take_spans(&inner), shared.config.keys.view())
        };
        let mut relocations: Vec<Relocation> = Vec::new();
        for (group, span) in spans {
            match read_span(&shared.config.dir, group, &span, &keys)? {
                Ok(entries) => relocations.push(Relocation { group, entries }),
                Err(corruption) => {
                    shared.inner.lock().mark_group_corrupt(group, self.segment, &corruption)
                }
            }
        }
        relocations.retain(|relocation| shared.inner.lock().corruption(relocation.group).is_none());
        Ok(relocations)
    }

    fn take_spans(&mut self, inner: &Inner) -> Vec<(GroupId, ReadSpan)> {
        let mut spans: Vec<(GroupId, Vec<ReadSpan>)> = Vec::new();
        let mut next: Option<u64> = None;
        let mut bytes = 0;
        while bytes < MAX_STEP_BYTES {
            let Some((group, index)) = self.remaining.pop_front() else { break };
            let location = inner.written.get(&group).and_then(|written| written.location(index));
            let is_selected = |location: &EntryLocation| {
                location.segment == self.segment && self.filter.matches(location)
            };
            let Some(location) = location.filter(is_selected) else { continue };
            let is_contiguous =
                next == Some(index) && spans.last().is_some_and(|(last, _)| *last == group);
            if !is_contiguous {
                spans.push((group, Vec::new()));
            }
            next = index.checked_add(1);
            let (_, group_spans) = spans
                .last_mut()
                .expect("`spans` is not empty, because the code above adds an element if it was");
            inner.add_to_spans(group_spans, index, location);
            bytes += location.bytes();
        }
        let flat = spans.into_iter().flat_map(|(group, s)| s.into_iter().map(move |s| (group, s)));
        flat.collect()
    }
}

/// Reads and decrypts the log entries in `span`, which is a byte range of a segment file. The outer
/// `Result` reports I/O failures, and the inner `Result` reports corrupt data.
pub(super) fn read_span(
    dir: &Path,
    group: GroupId,
    span: &ReadSpan,
    keys: &KeyView,
) -> Result<Result<Vec<LogEntry>, Corruption>, Error> {
    let path = || segment_path(dir, span.segment);
    let size = usize::try_from(span.bytes).expect("segments are smaller than 4 GiB");
    let mut bytes = vec![0; size];
    if let Err(source) = span.file.read_at(&mut bytes, span.start) {
        if source.kind() == ErrorKind::UnexpectedEof {
            return Ok(Err(Corruption {
                path: path(),
                offset: span.start,
                reason: REASON_TRUNCATED,
            }));
        }
        return Err(crate::error::io_error("read", &path(), source));
    }
    let mut payloads = Vec::with_capacity(span.entries.len());
    for (index, location) in &span.entries {
        let offset = u64::from(location.offset);
        let relative_offset = usize::try_from(offset - span.start)
            .expect("the entry starts within the byte range that was read");
        let position = LogPosition { term: location.term, index: *index };
        match body::decrypt_entry(&mut bytes, relative_offset, group, position, keys) {
            Some(payload) => payloads.push((position, payload)),
            None => return Ok(Err(Corruption { path: path(), offset, reason: REASON_UNREADABLE })),
        }
    }
    let bytes = Bytes::from(bytes);
    let entry =
        |(position, relative_offset)| LogEntry { position, payload: bytes.slice(relative_offset) };
    Ok(Ok(payloads.into_iter().map(entry).collect()))
}
