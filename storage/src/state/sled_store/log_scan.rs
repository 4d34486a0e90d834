//! Scans sled's database file directly, to check that its log is complete before trusting it.
//!
//! sled 0.34 writes pages to segments of its file. At startup, it replays the segments written
//! since it last saved its page table (`snap.*`). It silently skips unreadable messages and keeps
//! the page's previous version. Startup must therefore either verify all rows or, as done here,
//! prove that no message is missing. Older pages are read through the page table, where corruption
//! causes an error.
//!
//! After each commit, the store saves the segment layout in a [`SegmentManifest`]. At the next
//! startup, each segment must be the recorded one or a newer one. The segments that sled replays
//! must have no gaps and must reach the recorded end of the log.
//!
//! Segment format (sled's `pagecache/logger.rs`), with little-endian integers:
//!
//! - Header: inverted CRC-32 (`u32`), then the log sequence number (LSN) of the segment's start and
//!   the stable LSN, each an `i64` XORed with `i64::MAX`.
//! - Each message: inverted CRC-32 (`u32`, of the body and then the rest of the header), kind
//!   (`u8`), three varints (body length, segment number, page id), and the body.
//! - A segment ends with a *cap* message, or when no message header fits.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use super::{
    index::SEGMENT_BYTES,
    manifest::{SegmentManifest, SegmentSlot},
};

const SEGMENT_BYTES_U64: u64 = SEGMENT_BYTES as u64;
const SEGMENT_HEADER_BYTES: usize = 20;
/// Maximum size in bytes of a message header in sled's internal log. A log segment counts as full
/// when it has less free space than this.
const MAX_MESSAGE_HEADER_BYTES: usize = 32;
const CRC_BYTES: usize = 4;

/// Type code of a corrupt message in sled's internal log. The following constants are the codes of
/// the other message types.
const CORRUPTED: u8 = 0;
const CANCELED: u8 = 1;
const CAP: u8 = 2;
const FREE: u8 = 4;
const COUNTER: u8 = 5;
const INLINE_META: u8 = 6;
const INLINE_NODE: u8 = 8;
const INLINE_LINK: u8 = 10;

/// Number of bytes to read at a time while searching for the end of sled's internal log.
const READ_CHUNK_BYTES: usize = 256 * 1024;

/// Maximum number of segments scanned in parallel. More threads would only compete for the disk.
const MAX_THREADS: usize = 4;

/// Result of scanning sled's database file: which segment each part of the file holds, and where
/// sled's internal log ends.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LogScan {
    pub(crate) slots: Vec<SegmentSlot>,
    /// Position of the end of sled's internal log, as the log sequence number just past its last
    /// message.
    pub(crate) end: u64,
}

impl LogScan {
    /// Reads all segment headers in sled's database file, and scans the newest segment to find the
    /// end of sled's internal log.
    pub(crate) fn scan(file: &File) -> io::Result<Self> {
        Self::scan_from(file, 0)
    }

    /// Scans sled's database file for its segments and the end of its log. The search for the end
    /// continues from `known_end`, which an earlier scan found, and stops reading shortly after the
    /// last message.
    pub(crate) fn scan_from(file: &File, known_end: u64) -> io::Result<Self> {
        let slots = slots(file)?;
        let end = match last_segment(&slots) {
            Some((index, lsn)) => lsn + find_segment_end(file, (index, lsn), known_end)? as u64,
            None => 0,
        };
        Ok(Self { slots, end })
    }

    /// Converts this scan result into a manifest, which is a saved description of the layout of
    /// sled's file. `sequence` is the number of the last commit.
    pub(crate) fn into_manifest(self, sequence: u64) -> SegmentManifest {
        SegmentManifest { sequence, log_end: self.end, slots: self.slots }
    }

    /// Returns `true` if sled's database file has lost no data. This requires two conditions:
    ///
    /// - The file is consistent with the layout saved in `manifest`.
    /// - No message is missing from sled's internal log after the position `replay_start_lsn`.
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
            // If no worker thread can be spawned, the current thread does all the work.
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

    /// Compares the segments in sled's database file with the layout saved in `manifest`. Returns
    /// `true` if each segment is either listed in the manifest or newer than the manifest, and no
    /// newer segment is missing.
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
        // The file may be shorter than the manifest says, because sled truncates free segments at
        // its end. Accept a missing segment unless sled would have to replay it at startup. If sled
        // needs such a segment later, the read fails with an error, so the loss is still detected.
        let truncated = manifest.slots.get(self.slots.len()..).unwrap_or_default();
        let can_be_freed = |slot: &SegmentSlot| !matches!(slot, SegmentSlot::Lsn(lsn) if *lsn + SEGMENT_BYTES_U64 > replay_start_lsn);
        all_expected
            && truncated.iter().all(can_be_freed)
            && !self.slots.contains(&SegmentSlot::Corrupt)
            && last_lsn == newest + newer_count * SEGMENT_BYTES_U64
            && self.end >= manifest.log_end
    }
}

/// Returns `true` if the part of sled's file at `index` is preallocated space that was never used.
/// Such a part has an all-zero header and lies beyond the end of the file that `manifest`
/// describes.
fn is_preallocated(index: usize, slot: &SegmentSlot, manifest: &SegmentManifest) -> bool {
    index >= manifest.slots.len() && *slot == SegmentSlot::Blank
}

/// Finds the newest segment of sled's internal log. Returns the segment's index in `slots`, and the
/// log position (log sequence number) at which the segment starts.
fn last_segment(slots: &[SegmentSlot]) -> Option<(usize, u64)> {
    let lsns = slots.iter().enumerate().filter_map(|(index, slot)| match slot {
        SegmentSlot::Lsn(lsn) => Some((index, *lsn)),
        _ => None,
    });
    lsns.max_by_key(|(_, lsn)| *lsn)
}

/// Returns the position from which sled replays its internal log at startup. This is the log
/// sequence number of sled's newest `snap.*` file (its saved page table), or 0 if there is no such
/// file.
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

/// Returns the byte offset at which the valid messages end in one segment of sled's internal log.
/// The offset is relative to the start of the segment.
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
        // Continue reading only if the last message of sled's log was incomplete and more data
        // exists. There is no more data at the end of the segment or of the file.
        let is_at_end = content.len() < read_len || offset + read_len == SEGMENT_BYTES;
        if stop != StopReason::Incomplete || is_at_end {
            return Ok(parsed_end);
        }
        // If the scan made no progress, the next message of sled's log is larger than one read. In
        // that case, read the rest of the segment at once.
        bytes = if parsed_end == offset { SEGMENT_BYTES } else { READ_CHUNK_BYTES };
        offset = parsed_end;
    }
}

/// Reads the segment at position `index` in sled's database file. The result is shorter than a full
/// segment if the file ends earlier.
fn read_segment(file: &File, index: usize) -> io::Result<Vec<u8>> {
    read_up_to(file, index as u64 * SEGMENT_BYTES_U64, SEGMENT_BYTES)
}

/// Reads `bytes` bytes from `file` at `offset`. Returns fewer bytes if the file ends earlier.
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

/// Scans the messages in one segment of sled's internal log. Returns the offset at which the valid
/// messages end, and whether the segment is full.
fn scan_segment(content: &[u8], lsn: u64) -> (usize, bool) {
    let messages = content.get(SEGMENT_HEADER_BYTES..).unwrap_or_default();
    let (end, stop) = scan_messages(messages, SEGMENT_HEADER_BYTES.min(content.len()), lsn);
    (end, stop == StopReason::SegmentFull)
}

/// Reason why a scan of the messages in a segment of sled's internal log stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopReason {
    /// The scan reached the end of a completely filled segment of sled's internal log.
    SegmentFull,
    /// The scan reached the end of sled's log, because no valid message starts at the current
    /// offset.
    EndOfLog,
    /// The scan needs more input. The next message in sled's internal log may be only partly in the
    /// buffer.
    Incomplete,
}

/// Scans the messages of sled's internal log in `content`. `offset` is the position of `content`
/// within its segment. Returns the offset at which the scan stopped, and the reason.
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

/// Verifies the message of sled's internal log at the start of `content`. Returns the message's
/// type code and its total length in bytes.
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

/// Parses the header of a message in sled's internal log. Returns the offset and length of the
/// message's body. Returns `None` if the header is invalid or names a segment other than `segment`.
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

/// Parses one of sled's variable-length integers, which take 1 to 9 bytes.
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
    u64::from_le_bytes(bytes.try_into().expect("the slice is 8 bytes long"))
}

fn le_u32(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("the slice is 4 bytes long"))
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
        // Effectively disable background flushes, so that the files do not change while the test
        // copies them.
        let config =
            SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
        SledStore::open(dir, config).unwrap()
    }

    fn commit(store: &SledStore, fill: u8) {
        // Write large dummy values to fill sled's segments quickly. With normal rows alone, filling
        // one segment would take hundreds of thousands of rows.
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

    /// Creates the database files that a killed process would leave behind. To do this, it writes
    /// to a database, reopens the database, writes again, and copies the files without closing
    /// them.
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
        assert!(
            !open(&state).0.did_full_verification(),
            "the previous open should have written a manifest"
        );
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

    /// Checks that a startup verifies all rows if the previous startup found corruption but stopped
    /// before verifying them. sled erases unreadable data, so the later startup cannot find that
    /// corruption itself.
    #[test]
    fn interrupted_verification_is_repeated_on_next_open() {
        let (_dir, killed) = killed();
        let (from, bytes) = replayed_segments(&killed)[1];
        let file = File::options().write(true).open(killed.join(DATABASE_FILE)).unwrap();
        file.write_all_at(&[0; 64], from + bytes as u64 / 2).unwrap();
        assert!(PreOpenCheck::run_or_invalidate(&killed).unwrap().is_none());
        let config =
            SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
        // Open and close the store without verifying its rows, to simulate a startup that is
        // interrupted.
        drop(SledStore::open_unverified(&killed, &config, &Keyring::unencrypted()));
        let (store, _) = open(&killed);
        assert!(store.did_full_verification());
    }

    /// Returns the file offset and used length of each segment of sled's internal log that sled
    /// would replay at the next startup.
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
        assert!(
            ends.last().unwrap() / SEGMENT_BYTES_U64 >= 2,
            "the log should span several segments: {ends:?}"
        );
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
            // Pick an offset in the part of sled's log segment that holds messages. The rest of the
            // segment is unused, so corruption there is harmless and would not be detected.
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
                "round {round}: corruption of {} bytes at {at} was not detected",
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
            // Skip a segment of sled's file if it is unchanged or data was only appended to it.
            // Writing its old contents back would change nothing, so there would be no corruption
            // to detect.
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
