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

use super::{index::SEGMENT_BYTES, manifest::SegmentManifest};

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
pub(crate) enum SegmentSlot {
    /// Zeros: sled set it aside, or has cleared it.
    Blank,
    /// The segment whose first byte has this lsn.
    Lsn(u64),
    /// Neither.
    Corrupt,
}

/// The file's segments, and where its log ends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LogScan {
    pub(crate) slots: Vec<SegmentSlot>,
    /// The lsn after the last message.
    pub(crate) end: u64,
}

impl LogScan {
    /// Reads the segments' headers, and the last segment.
    pub(crate) fn scan(file: &File) -> io::Result<Self> {
        Self::scan_from(file, 0)
    }

    /// The same of a log that was found to end at `known` before: what lies before that is not read
    /// again, nor much behind the end.
    pub(crate) fn scan_from(file: &File, known_end: u64) -> io::Result<Self> {
        let slots = slots(file)?;
        let end = match last_segment(&slots) {
            Some((index, lsn)) => lsn + find_segment_end(file, (index, lsn), known_end)? as u64,
            None => 0,
        };
        Ok(Self { slots, end })
    }

    /// Whether nothing that sled will read of the file is missing: it follows from `record`, and from
    /// `replay` on, which is where sled will begin, it has no gap.
    pub(crate) fn is_intact(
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
pub(crate) fn replay_start(dir: &Path) -> io::Result<u64> {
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
mod tests {
    use std::{path::PathBuf, time::Duration};

    use bytes::Bytes;
    use tempfile::TempDir;

    use super::*;
    use crate::{
        Keyring, SledConfig, SledStore, StateOpenOutcome, StateStore,
        state::sled_store::{
            fast_open::PreOpenCheck, manifest::MANIFEST_FILE, open::DATABASE_FILE,
        },
    };

    /// Each commit writes about 1 MiB to sled, so that there are several segments.
    const COMMITS: u8 = 20;
    const PADDING_BYTES: usize = 50_000;
    const PADDINGS: u8 = 20;
    const VALUE_BYTES: usize = 200;
    const ROWS: u32 = 2_000;

    fn open(dir: &Path) -> (SledStore, StateOpenOutcome) {
        // Files are copied while nobody writes to them.
        let config =
            SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
        SledStore::open(dir, config).unwrap()
    }

    fn commit(store: &SledStore, fill: u8) {
        // Rows alone take hundreds of thousands to fill a segment.
        for padding in 0..PADDINGS {
            store.put_system(&[9, padding], &[fill; PADDING_BYTES]).unwrap();
        }
        let row = |row: u32| {
            let value = Bytes::from(vec![fill; VALUE_BYTES + row as usize % 50]);
            (Bytes::from(format!("row {row:04}")), Some(value))
        };
        store.commit((0..ROWS).map(row).collect()).unwrap();
    }

    fn copy_database(from: &Path, to: &Path) {
        fs::create_dir_all(to.join("blobs")).unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_file() {
                fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
            }
        }
    }

    /// A database as a process that is killed leaves it, with a second life's log for a start to read.
    fn killed() -> (TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let live = dir.path().join("live");
        for run in 0..2 {
            let (store, outcome) = open(&live);
            assert_eq!(outcome, StateOpenOutcome::Opened);
            (0..COMMITS).for_each(|number| commit(&store, run * COMMITS + number));
            if run == 1 {
                copy_database(&live, &dir.path().join("killed"));
            }
        }
        let killed = dir.path().join("killed");
        (dir, killed)
    }

    fn is_log_intact(dir: &Path) -> bool {
        let file = File::open(dir.join(DATABASE_FILE)).unwrap();
        let Some(manifest) = SegmentManifest::read(dir).unwrap() else { return false };
        let scan = LogScan::scan(&file).unwrap();
        scan.is_intact(&file, &manifest, replay_start(dir).unwrap()).unwrap()
    }

    #[test]
    fn open_skips_full_verification_after_stop_or_kill() {
        let (dir, killed) = killed();
        for path in [&killed, &dir.path().join("live")] {
            for _ in 0..3 {
                assert!(is_log_intact(path));
                let (store, outcome) = open(path);
                assert_eq!(outcome, StateOpenOutcome::Opened);
                assert!(!store.did_full_verification());
                commit(&store, 99);
            }
        }
    }

    #[test]
    fn open_with_missing_or_stale_manifest_verifies_all_rows() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let manifest = state.join(MANIFEST_FILE);
        let (store, _) = open(&state);
        commit(&store, 1);
        let old = fs::read(&manifest).unwrap();
        (2..5).for_each(|fill| commit(&store, fill));
        drop(store);
        fs::write(&manifest, old).unwrap();
        assert!(open(&state).0.did_full_verification());
        assert!(!open(&state).0.did_full_verification(), "that start left a record");
        fs::remove_file(&manifest).unwrap();
        assert!(open(&state).0.did_full_verification());
    }

    #[test]
    fn failed_store_leaves_no_manifest() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let (store, _) = open(&state);
        commit(&store, 1);
        store.mark_failed(&crate::Error::Corruption {
            path: state.clone(),
            offset: 0,
            reason: "found",
        });
        drop(store);
        assert_eq!(SegmentManifest::read(&state).unwrap(), None);
        assert!(open(&state).0.did_full_verification());
    }

    /// sled clears what it cannot read, so that a later start would find nothing amiss.
    #[test]
    fn interrupted_verification_is_repeated_on_next_open() {
        let (_dir, killed) = killed();
        let (from, bytes) = replayed_segments(&killed)[1];
        let file = File::options().write(true).open(killed.join(DATABASE_FILE)).unwrap();
        file.write_all_at(&[0; 64], from + bytes as u64 / 2).unwrap();
        assert!(PreOpenCheck::run_or_invalidate(&killed).unwrap().is_none());
        let config =
            SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
        // It ends before it has read them.
        drop(SledStore::open_unverified(&killed, &config, &Keyring::unencrypted()));
        let (store, _) = open(&killed);
        assert!(store.did_full_verification());
    }

    /// Where the messages of the segments that a start would read stand in the file.
    fn replayed_segments(dir: &Path) -> Vec<(u64, usize)> {
        let file = File::open(dir.join(DATABASE_FILE)).unwrap();
        let replay = replay_start(dir).unwrap();
        let scan = LogScan::scan(&file).unwrap();
        let segments = scan.slots.iter().enumerate().filter_map(|(at, slot)| match slot {
            SegmentSlot::Lsn(lsn) if lsn + SEGMENT_BYTES_U64 > replay => Some((at, *lsn)),
            _ => None,
        });
        let end = |(at, lsn)| {
            (at as u64 * SEGMENT_BYTES_U64, scan_segment(&read_segment(&file, at).unwrap(), lsn).0)
        };
        segments.map(end).collect()
    }

    #[test]
    fn incremental_scan_matches_full_scan() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let (store, _) = open(&state);
        let file = File::open(state.join(DATABASE_FILE)).unwrap();
        let mut ends = vec![0];
        for fill in 0..COMMITS {
            commit(&store, fill);
            let full_scan = LogScan::scan(&file).unwrap();
            let (at, lsn) = last_segment(&full_scan.slots).unwrap();
            assert_eq!(
                full_scan.end,
                lsn + scan_segment(&read_segment(&file, at).unwrap(), lsn).0 as u64
            );
            for known_end in &ends {
                assert_eq!(
                    LogScan::scan_from(&file, *known_end).unwrap(),
                    full_scan,
                    "from {known_end}"
                );
            }
            ends.push(full_scan.end);
        }
        assert!(ends.windows(2).all(|pair| pair[0] < pair[1]), "{ends:?}");
        assert!(ends.last().unwrap() / SEGMENT_BYTES_U64 >= 2, "several segments: {ends:?}");
    }

    #[test]
    fn log_corruption_is_detected() {
        let (_dir, killed) = killed();
        let segments = replayed_segments(&killed);
        assert!(segments.len() > 2, "{segments:?}");
        let file = File::options().read(true).write(true).open(killed.join(DATABASE_FILE)).unwrap();
        let mut rng_state = 7_u64;
        let mut next_below = |bound: usize| {
            rng_state = rng_state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (rng_state >> 33) as usize % bound
        };
        for round in 0..200 {
            let (from, bytes) = segments[next_below(segments.len())];
            // Within the part that is log: what follows is left over.
            let at = from + next_below(bytes) as u64;
            let mut before =
                vec![
                    0;
                    if round % 2 == 0 { 1 } else { 512.min((from + bytes as u64 - at) as usize) }
                ];
            file.read_exact_at(&mut before, at).unwrap();
            let mut after = before.clone();
            after[0] ^= 1 << next_below(8);
            if round % 2 != 0 {
                after.fill(0);
            }
            file.write_all_at(&after, at).unwrap();
            assert!(
                before == after || !is_log_intact(&killed),
                "trial {round}: {} bytes at {at}",
                before.len()
            );
            file.write_all_at(&before, at).unwrap();
        }
        assert!(is_log_intact(&killed));
    }

    #[test]
    fn stale_segment_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let (store, _) = open(&state);
        (0..COMMITS).for_each(|fill| commit(&store, fill));
        let old = fs::read(state.join(DATABASE_FILE)).unwrap();
        (0..3 * COMMITS).for_each(|fill| commit(&store, 100 + fill));
        drop(store);
        let new = fs::read(state.join(DATABASE_FILE)).unwrap();
        let file = File::options().write(true).open(state.join(DATABASE_FILE)).unwrap();
        let mut differing = 0;
        for (at, (old, new)) in old.chunks(SEGMENT_BYTES).zip(new.chunks(SEGMENT_BYTES)).enumerate()
        {
            // Nothing of it is older where the file ended in it.
            if new.starts_with(old) {
                continue;
            }
            differing += 1;
            file.write_all_at(old, at as u64 * SEGMENT_BYTES_U64).unwrap();
            assert!(!is_log_intact(&state), "segment {at}");
            file.write_all_at(new, at as u64 * SEGMENT_BYTES_U64).unwrap();
        }
        assert!(differing > 0 && is_log_intact(&state));
    }
}
