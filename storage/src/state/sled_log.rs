//! sled's file seen from outside: whether a start may believe what sled will make of it.
//!
//! sled 0.34 writes pages into segments of its file, and at a start reads those that were written
//! since it last wrote down where each page is (`snap.*`). A message among them that it cannot read
//! it passes over in silence, and goes on with what the page was before. So a start either compares all
//! rows with their digests, or makes sure that nothing is missing: that is what this does. Pages that
//! were written earlier are read from the place written down, where anything but the page is an error.
//!
//! After each commit the store writes a [`SegmentManifest`] of which segment stands where. What is found at
//! the next start must follow from it: each segment is the one that was there or a later one, and
//! those sled will read are without a gap to where the log ended at least.
//!
//! Segments (`pagecache/logger.rs` of sled), integers little-endian: CRC-32 inverted u32, log sequence
//! number (*lsn*) of its start, and of what was stable, each i64 XOR `i64::MAX`; then messages: CRC-32
//! inverted u32 (of the body and then of the rest of the header), kind u8, length of the body, number
//! of the segment, page, these three as varints, body. The last is a *cap*, or less room is left than
//! a header takes.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use super::{sled_database::SEGMENT_BYTES, sled_record::SegmentManifest};

const SEGMENT_BYTES_U64: u64 = SEGMENT_BYTES as u64;
const SEGMENT_HEADER_BYTES: usize = 20;
/// A message's header is at most this long; where less is left of a segment nothing follows.
const MAX_MESSAGE_HEADER_BYTES: usize = 32;
const CRC_BYTES: usize = 4;

/// Kinds of messages.
const CORRUPTED: u8 = 0;
const CANCELED: u8 = 1;
const CAP: u8 = 2;
const FREE: u8 = 4;
const COUNTER: u8 = 5;
const INLINE_META: u8 = 6;
const INLINE_NODE: u8 = 8;
const INLINE_LINK: u8 = 10;

/// What is read at a time of a segment whose messages are looked at from somewhere on.
const READ_CHUNK_BYTES: usize = 256 * 1024;

/// Segments read at the same time: more would only compete for the disk.
const MAX_THREADS: usize = 4;

/// What stands in a segment's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentSlot {
    /// Zeros: sled set it aside, or has cleared it.
    Blank,
    /// The segment whose first byte has this lsn.
    Lsn(u64),
    /// Neither.
    Corrupt,
}

/// The file's segments, and where its log ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LogScan {
    pub(super) slots: Vec<SegmentSlot>,
    /// The lsn after the last message.
    pub(super) end: u64,
}

impl LogScan {
    /// Reads the segments' headers, and the last segment.
    pub(super) fn scan(file: &File) -> io::Result<Self> {
        Self::scan_from(file, 0)
    }

    /// The same of a log that was found to end at `known` before: what lies before that is not read
    /// again, nor much behind the end.
    pub(super) fn scan_from(file: &File, known_end: u64) -> io::Result<Self> {
        let slots = slots(file)?;
        let end = match last_segment(&slots) {
            Some((index, lsn)) => lsn + find_segment_end(file, (index, lsn), known_end)? as u64,
            None => 0,
        };
        Ok(Self { slots, end })
    }

    /// Whether nothing that sled will read of the file is missing: it follows from `record`, and from
    /// `replay` on, which is where sled will begin, it has no gap.
    pub(super) fn is_intact(
        &self,
        file: &File,
        manifest: &SegmentManifest,
        replay_start_lsn: u64,
    ) -> io::Result<bool> {
        if !self.is_consistent_with(manifest, replay_start_lsn) {
            return Ok(false);
        }
        let segments = (0..self.slots.len()).filter_map(|index| match self.slots[index] {
            SegmentSlot::Lsn(lsn) if lsn + SEGMENT_BYTES_U64 > replay_start_lsn => {
                Some((index, lsn))
            }
            _ => None,
        });
        let segments: Vec<_> = segments.collect();
        let last_lsn = last_segment(&self.slots).map_or(0, |(_, lsn)| lsn);
        let (next, is_intact) = (AtomicUsize::new(0), AtomicBool::new(true));
        let work = || -> io::Result<()> {
            while let Some((index, lsn)) = segments.get(next.fetch_add(1, Ordering::Relaxed)) {
                let (_, is_full) = scan_segment(&read_segment(file, *index)?, *lsn);
                if !is_full && *lsn != last_lsn {
                    is_intact.store(false, Ordering::Relaxed);
                }
            }
            Ok(())
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS);
        std::thread::scope(|scope| {
            let spawn = |_| {
                std::thread::Builder::new().name("state-survey".into()).spawn_scoped(scope, work)
            };
            // Where no thread can be had this one does all.
            let workers: Vec<_> =
                (1..threads.min(segments.len())).map_while(|index| spawn(index).ok()).collect();
            let mut result = work();
            for worker in workers {
                let worker_result =
                    worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                result = result.and(worker_result);
            }
            result
        })?;
        Ok(is_intact.into_inner())
    }

    /// Whether each segment is the one that was recorded or a later one, and of the later none is
    /// missing: only what is older may have been freed.
    fn is_consistent_with(&self, manifest: &SegmentManifest, replay_start_lsn: u64) -> bool {
        let recorded = manifest.slots.iter().filter_map(|slot| match slot {
            SegmentSlot::Lsn(lsn) => Some(*lsn),
            _ => None,
        });
        let newest = recorded.max().unwrap_or(0);
        let is_newer = |slot: &SegmentSlot| matches!(slot, SegmentSlot::Lsn(lsn) if *lsn > newest);
        let is_unchanged =
            |index: usize, slot: &SegmentSlot| manifest.slots.get(index) == Some(slot);
        let mut slots = self.slots.iter().enumerate();
        let all_expected = slots.all(|(index, slot)| {
            is_newer(slot) || is_unchanged(index, slot) || is_preallocated(index, slot, manifest)
        });
        let newer_count = self.slots.iter().filter(|slot| is_newer(slot)).count() as u64;
        let last_lsn = last_segment(&self.slots).map_or(0, |(_, lsn)| lsn);
        // sled cuts free segments off the file. What sled does not replay may be missing: reading a
        // page there is an error.
        let truncated = manifest.slots.get(self.slots.len()..).unwrap_or_default();
        let can_be_freed = |slot: &SegmentSlot| !matches!(slot, SegmentSlot::Lsn(lsn) if *lsn + SEGMENT_BYTES_U64 > replay_start_lsn);
        all_expected
            && truncated.iter().all(can_be_freed)
            && !self.slots.contains(&SegmentSlot::Corrupt)
            && last_lsn == newest + newer_count * SEGMENT_BYTES_U64
            && self.end >= manifest.log_end
    }
}

/// A place past the recorded end of the file may be set aside.
fn is_preallocated(index: usize, slot: &SegmentSlot, manifest: &SegmentManifest) -> bool {
    index >= manifest.slots.len() && *slot == SegmentSlot::Blank
}

/// The last segment: where it stands, and its lsn.
fn last_segment(slots: &[SegmentSlot]) -> Option<(usize, u64)> {
    let lsns = slots.iter().enumerate().filter_map(|(index, slot)| match slot {
        SegmentSlot::Lsn(lsn) => Some((index, *lsn)),
        _ => None,
    });
    lsns.max_by_key(|(_, lsn)| *lsn)
}

/// Where sled begins to read: what its newest page table covers. 0 without one.
pub(super) fn replay_start(dir: &Path) -> io::Result<u64> {
    let mut start = 0;
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let lsn = name.to_str().and_then(|name| name.strip_prefix("snap."));
        let lsn = lsn.and_then(|lsn| u64::from_str_radix(lsn, 16).ok());
        start = start.max(lsn.unwrap_or(0));
    }
    Ok(start)
}

fn slots(file: &File) -> io::Result<Vec<SegmentSlot>> {
    let count = file.metadata()?.len().div_ceil(SEGMENT_BYTES_U64);
    (0..count).map(|index| slot(file, index * SEGMENT_BYTES_U64)).collect()
}

fn slot(file: &File, offset: u64) -> io::Result<SegmentSlot> {
    let mut header = [0; SEGMENT_HEADER_BYTES];
    match file.read_exact_at(&mut header, offset) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Ok(SegmentSlot::Corrupt);
        }
        Err(error) => return Err(error),
    }
    if header == [0; SEGMENT_HEADER_BYTES] {
        return Ok(SegmentSlot::Blank);
    }
    let (crc, rest) = header.split_at(CRC_BYTES);
    let lsn = le_u64(&rest[..8]) ^ i64::MAX as u64;
    let is_valid = le_u32(crc) == !crc32fast::hash(rest) && lsn.is_multiple_of(SEGMENT_BYTES_U64);
    Ok(if is_valid { SegmentSlot::Lsn(lsn) } else { SegmentSlot::Corrupt })
}

/// Where the messages of the segment of this lsn, in this place, end.
fn find_segment_end(file: &File, (index, lsn): (usize, u64), known_end: u64) -> io::Result<usize> {
    let known_end =
        known_end.checked_sub(lsn).and_then(|known_end| usize::try_from(known_end).ok());
    let known_end =
        known_end.filter(|known_end| (SEGMENT_HEADER_BYTES..=SEGMENT_BYTES).contains(known_end));
    let mut offset = known_end.unwrap_or(SEGMENT_HEADER_BYTES);
    let mut bytes = READ_CHUNK_BYTES;
    loop {
        let read_len = bytes.min(SEGMENT_BYTES - offset);
        let content = read_up_to(file, index as u64 * SEGMENT_BYTES_U64 + offset as u64, read_len)?;
        let (parsed_end, stop) = scan_messages(&content, offset, lsn);
        // Segment or file may end here.
        let is_at_end = content.len() < read_len || offset + read_len == SEGMENT_BYTES;
        if stop != StopReason::Incomplete || is_at_end {
            return Ok(parsed_end);
        }
        // A message that is larger than a piece is read in one go.
        bytes = if parsed_end == offset { SEGMENT_BYTES } else { READ_CHUNK_BYTES };
        offset = parsed_end;
    }
}

/// The segment in a place, as far as the file goes.
fn read_segment(file: &File, index: usize) -> io::Result<Vec<u8>> {
    read_up_to(file, index as u64 * SEGMENT_BYTES_U64, SEGMENT_BYTES)
}

/// So many bytes, as far as the file goes.
fn read_up_to(file: &File, offset: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = vec![0; bytes];
    let mut filled = 0;
    while filled < content.len() {
        match file.read_at(&mut content[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(bytes) => filled += bytes,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    content.truncate(filled);
    Ok(content)
}

/// Goes through the messages of the segment of this lsn: where they end, and whether the segment is
/// full.
fn scan_segment(content: &[u8], lsn: u64) -> (usize, bool) {
    let messages = content.get(SEGMENT_HEADER_BYTES..).unwrap_or_default();
    let (end, stop) = scan_messages(messages, SEGMENT_HEADER_BYTES.min(content.len()), lsn);
    (end, stop == StopReason::SegmentFull)
}

/// Why a walk ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    /// The segment holds no more.
    SegmentFull,
    /// No message begins there.
    EndOfLog,
    /// A message may begin there whose end is not in what was read.
    Incomplete,
}

/// Goes through `content`, which stands at `at` in the segment of this lsn.
fn scan_messages(content: &[u8], mut offset: usize, lsn: u64) -> (usize, StopReason) {
    let mut rest = content;
    loop {
        if offset + MAX_MESSAGE_HEADER_BYTES > SEGMENT_BYTES {
            return (offset, StopReason::SegmentFull);
        }
        match parse_message(rest, lsn / SEGMENT_BYTES_U64) {
            Ok((CAP, _)) => return (offset, StopReason::SegmentFull),
            Ok((_, bytes)) => {
                offset += bytes;
                rest = &rest[bytes..];
            }
            Err(stop) => return (offset, stop),
        }
    }
}

/// The kind of the message that `content` begins with, and its length.
fn parse_message(content: &[u8], segment: u64) -> Result<(u8, usize), StopReason> {
    let header = content.get(..MAX_MESSAGE_HEADER_BYTES).unwrap_or(content);
    let is_incomplete = content.len() < MAX_MESSAGE_HEADER_BYTES;
    let no_header = if is_incomplete { StopReason::Incomplete } else { StopReason::EndOfLog };
    let (body_offset, body_bytes) = parse_message_header(header, segment).ok_or(no_header)?;
    let bytes = body_offset.checked_add(body_bytes).filter(|bytes| *bytes <= SEGMENT_BYTES);
    let bytes = bytes.ok_or(StopReason::EndOfLog)?;
    let body = content.get(body_offset..bytes).ok_or(StopReason::Incomplete)?;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(body);
    hasher.update(&content[CRC_BYTES..body_offset]);
    match le_u32(&content[..CRC_BYTES]) == !hasher.finalize() {
        true => Ok((content[CRC_BYTES], bytes)),
        false => Err(StopReason::EndOfLog),
    }
}

/// Where the body of a message begins, and its length; `None` where this is no header of this
/// segment.
fn parse_message_header(content: &[u8], segment: u64) -> Option<(usize, usize)> {
    let (kind, fields) = content.get(CRC_BYTES..)?.split_first()?;
    let is_known =
        matches!(*kind, CANCELED | CAP | FREE | COUNTER | INLINE_META | INLINE_NODE | INLINE_LINK);
    if *kind == CORRUPTED || !is_known {
        return None;
    }
    let (body_bytes, fields) = parse_varint(fields)?;
    let (segment_number, fields) = parse_varint(fields)?;
    let (_page, fields) = parse_varint(fields)?;
    let body_bytes = usize::try_from(body_bytes).ok()?;
    (segment_number == segment).then_some((content.len() - fields.len(), body_bytes))
}

/// sled's integers of 1 to 9 bytes.
fn parse_varint(content: &[u8]) -> Option<(u64, &[u8])> {
    let (first, rest) = content.split_first()?;
    let first = u64::from(*first);
    Some(match first {
        0..=240 => (first, rest),
        241..=248 => (240 + 256 * (first - 241) + u64::from(*rest.first()?), &rest[1..]),
        249 => (2288 + 256 * u64::from(*rest.first()?) + u64::from(*rest.get(1)?), &rest[2..]),
        _ => {
            let (bytes, rest) = rest.split_at_checked(first as usize - 247)?;
            let mut value = [0; 8];
            value[..bytes.len()].copy_from_slice(bytes);
            (u64::from_le_bytes(value), rest)
        }
    })
}

fn le_u64(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes.try_into().expect("eight bytes"))
}

fn le_u32(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("four bytes"))
}

#[cfg(test)]
#[path = "sled_log_test.rs"]
mod tests;
