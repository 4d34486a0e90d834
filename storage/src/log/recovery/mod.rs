//! Log recovery: reads the segments at startup.
//!
//! A sealed segment is loaded from its index file if that is valid. Other segments, including the
//! last one, are read in full.
//!
//! The header of each segment records how many bytes of the previous segment are valid, so an
//! invalid record among those bytes is corruption. A missing segment is corruption too, and so is a
//! file that is shorter than the preallocated size in its header. Only the last segment can end in
//! a torn write (see `scan`).

pub(crate) mod inspect;
pub(crate) mod open;
pub(crate) mod replay;
pub(crate) mod scan;

use std::{collections::BTreeSet, path::Path};

use super::{
    disk::Disk,
    format::{HeaderError, RecordHeader, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader},
    report::TornWrite,
    segment::{Segment, segment_path},
    segment_index::{INDEX_SUFFIX, SegmentFingerprint, SegmentIndex, index_path},
    sync_watermark::SyncedOffset,
};
use crate::{Error, error::io_error};
use replay::{RecordData, Replay};
use scan::{ScanItem, scan};

const SEGMENT_SUFFIX: &str = ".log";
/// Size in bytes of each file read during log recovery, and of the read-ahead.
///
/// The size is small so that recovery does not slow down the state store, which opens at the same
/// time. The state store makes hundreds of small reads in sequence, and each one waits for the
/// current log read. At 500 MB/s, that wait is about 8 ms for a 4 MiB read, but would be 130 ms for
/// a whole segment.
const READ_CHUNK_BYTES: usize = 4 << 20;
/// Files with a higher sequence number are ignored, so that a stray file cannot exhaust the
/// numbers.
const MAX_SEQUENCE: u64 = u64::MAX >> 1;

/// Corruption reason for a missing segment file.
pub(super) const REASON_MISSING_FILE: &str = "the file is missing";
const REASON_BAD_HEADER: &str = "the segment header is corrupt";
const REASON_SEQUENCE_MISMATCH: &str = "the segment's sequence number does not match its file name";
const REASON_CORRUPT: &str = "synced log data is corrupt";
const REASON_ENDS_EARLY: &str = "synced records are missing from the end of the log segment file";
const REASON_TRUNCATED: &str = "the last segment is shorter than its preallocated size";
const REASON_TOO_LONG: &str = "the log file exceeds the maximum segment size";

/// Sequence numbers of the segment and index files in the log directory.
#[derive(Debug, Default)]
pub(super) struct DirListing {
    /// Segment sequence numbers in ascending order.
    pub(super) segments: Vec<u64>,
    pub(super) indexes: BTreeSet<u64>,
}

/// A valid log record that recovery found, but that may not be synced to disk. Recovery copies the
/// record into a new segment to make it durable.
pub(super) struct UnconfirmedRecord {
    pub(super) header: RecordHeader,
    pub(super) body: Vec<u8>,
}

/// Result of reading the log's segments during recovery.
#[derive(Default)]
pub(super) struct Recovered {
    /// The segments by sequence number, each with its valid length.
    pub(super) segments: Vec<(u64, Segment)>,
    /// Segments that were loaded from their index files.
    pub(super) indexed: BTreeSet<u64>,
    pub(super) unconfirmed: Vec<UnconfirmedRecord>,
    /// Two values that describe the log's last segment: its synced length, and the checksum of its
    /// last synced record. Recovery stores both in the header of the new segment that it creates.
    pub(super) previous: (u64, u32),
    pub(super) last_sequence: u64,
    pub(super) epoch: u64,
    pub(super) bytes: u64,
    pub(super) torn_write: Option<TornWrite>,
}

/// A segment file whose header has been read, but not its records.
struct OpenedSegment {
    sequence: u64,
    segment: Segment,
    header: Result<SegmentHeader, &'static str>,
}

impl DirListing {
    /// Lists the segment and index files in `dir`.
    pub(super) fn list(disk: &dyn Disk, dir: &Path) -> Result<DirListing, Error> {
        let mut listing = DirListing::default();
        for name in disk.list(dir).map_err(|source| io_error("list", dir, source))? {
            if let Some(sequence) = sequence(&name, SEGMENT_SUFFIX) {
                listing.segments.push(sequence);
            } else if let Some(sequence) = sequence(&name, INDEX_SUFFIX) {
                listing.indexes.insert(sequence);
            }
        }
        listing.segments.sort_unstable();
        Ok(listing)
    }
}

fn sequence(name: &str, suffix: &str) -> Option<u64> {
    let number = name.strip_suffix(suffix).filter(|number| number.len() == 16)?;
    u64::from_str_radix(number, 16).ok().filter(|number| *number <= MAX_SEQUENCE)
}

/// Replays the segments in `listing` into `replay`, using index files for sealed segments when
/// available.
pub(super) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    listing: &DirListing,
    replay: &mut Replay,
) -> Result<Recovered, Error> {
    let opened_segments =
        listing.segments.iter().map(|sequence| OpenedSegment::open(disk, dir, *sequence));
    let opened_segments = opened_segments.collect::<Result<Vec<_>, Error>>()?;
    let watermark = SyncedOffset::read(disk, dir);
    let mut recovered = Recovered::default();
    // Reuse one buffer, because allocating fresh memory costs more than reading from the page
    // cache.
    let mut bytes = Vec::new();
    for (i, opened) in opened_segments.iter().enumerate() {
        if let Ok(header) = &opened.header {
            recovered.epoch = recovered.epoch.max(header.epoch);
        }
        recovered.last_sequence = opened.sequence;
        let mut segment = opened.segment.clone();
        if let Some(next) = opened_segments.get(i + 1) {
            let is_consecutive = next.sequence == opened.sequence + 1;
            let successor =
                next.header.ok().filter(|next| is_consecutive && next.previous_bytes > 0);
            let indexed_successor =
                successor.filter(|_| listing.indexes.contains(&opened.sequence));
            let index_result = indexed_successor
                .and_then(|next| opened.replay_from_index(disk, dir, &next, replay, &mut bytes));
            if index_result.is_some() {
                recovered.indexed.insert(opened.sequence);
            } else {
                opened.read_all(dir, Some(next), &mut bytes)?;
                replay_sealed(opened, &bytes, successor.as_ref(), replay);
            }
            if let Some(next) = successor {
                // Take this segment's valid length from the next segment's header instead of the
                // file size. The file may be longer, because a power loss can undo the truncation
                // that removed the file's unused space.
                segment.bytes = segment.bytes.min(next.previous_bytes);
            }
            if !is_consecutive {
                replay.report_corruption((opened.sequence + 1, 0), REASON_MISSING_FILE);
            }
        } else {
            opened.read_all(dir, None, &mut bytes)?;
            replay_last(dir, opened, &bytes, watermark, replay, &mut recovered);
        }
        recovered.bytes += bytes.len() as u64;
        recovered.segments.push((opened.sequence, segment));
    }
    if watermark.is_some_and(|watermark| watermark.sequence > recovered.last_sequence) {
        replay.report_corruption((recovered.last_sequence + 1, 0), REASON_MISSING_FILE);
    }
    Ok(recovered)
}

impl OpenedSegment {
    fn open(disk: &dyn Disk, dir: &Path, sequence: u64) -> Result<OpenedSegment, Error> {
        let path = segment_path(dir, sequence);
        let error = |source| io_error("read", &path, source);
        let file = disk.open(&path).map_err(error)?;
        let len = file.len().map_err(error)?;
        let segment = Segment { file, bytes: len };
        if len > u64::from(u32::MAX) {
            return Ok(OpenedSegment { sequence, segment, header: Err(REASON_TOO_LONG) });
        }
        if len < SEGMENT_HEADER_BYTES as u64 {
            return Ok(OpenedSegment { sequence, segment, header: Err(REASON_BAD_HEADER) });
        }
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        segment.file.read_at(&mut bytes, 0).map_err(error)?;
        let header = match SegmentHeader::decode(&bytes) {
            Ok(header) if header.sequence == sequence => Ok(header),
            Ok(_) => Err(REASON_SEQUENCE_MISMATCH),
            Err(HeaderError::Invalid) => Err(REASON_BAD_HEADER),
            Err(HeaderError::UnsupportedVersion(version)) => {
                return Err(Error::UnsupportedVersion { path, version });
            }
        };
        Ok(OpenedSegment { sequence, segment, header })
    }

    /// Replays this segment's records from its index file, which avoids reading the segment itself.
    ///
    /// The header of the `next` segment stores this segment's length and last checksum. If the
    /// index file does not match these values, replays nothing and returns `None`.
    fn replay_from_index(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        next: &SegmentHeader,
        replay: &mut Replay,
        bytes: &mut Vec<u8>,
    ) -> Option<()> {
        let expected = SegmentFingerprint {
            sequence: self.sequence,
            seed: self.header.ok()?.seed(),
            bytes: next.previous_bytes,
            last_crc: next.previous_crc,
        };
        if self.segment.bytes < expected.bytes {
            return None;
        }
        // Ignore errors from the index file, because recovery can read the segment itself instead.
        let file = disk.open(&index_path(dir, self.sequence)).ok()?;
        // Ignore an index file that is larger than its log segment, because such a file cannot be
        // valid.
        let len = file.len().ok().filter(|len| *len <= expected.bytes)?;
        bytes.resize(usize::try_from(len).ok()?, 0);
        file.read_at(bytes, 0).ok()?;
        let index = SegmentIndex::decode(bytes).filter(|index| index.fingerprint == expected)?;
        for record in index.records() {
            let location = (self.sequence, record.offset);
            replay.apply_record(location, &record.header, RecordData::Indexed(record.data));
        }
        Some(())
    }

    /// Reads the whole segment into `bytes`, and starts read-ahead on the `next` segment.
    fn read_all(
        &self,
        dir: &Path,
        next: Option<&OpenedSegment>,
        bytes: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let error = |source| io_error("read", &segment_path(dir, self.sequence), source);
        let len = if self.header == Err(REASON_TOO_LONG) { 0 } else { self.segment.bytes };
        bytes.resize(
            usize::try_from(len).expect("the segment length was already checked to fit in u32"),
            0,
        );
        let mut at = 0;
        for chunk in bytes.chunks_mut(READ_CHUNK_BYTES) {
            let (offset, size) = (at, chunk.len() as u64);
            at += size;
            match next {
                Some(next) if at == len => next.segment.file.read_ahead(0, READ_CHUNK_BYTES as u64),
                _ => self.segment.file.read_ahead(at, READ_CHUNK_BYTES as u64),
            }
            self.segment.file.read_at(chunk, offset).map_err(error)?;
        }
        Ok(())
    }
}

/// Replays a sealed segment, up to the valid length recorded in the `next` segment's header.
fn replay_sealed(
    opened: &OpenedSegment,
    bytes: &[u8],
    next: Option<&SegmentHeader>,
    replay: &mut Replay,
) {
    let header = match &opened.header {
        Ok(header) => header,
        Err(reason) => return replay.report_corruption((opened.sequence, 0), reason),
    };
    let limit = next.and_then(|next| usize::try_from(next.previous_bytes).ok());
    let bytes = &bytes[..limit.unwrap_or(bytes.len()).min(bytes.len())];
    let mut scanned = scan(bytes, header, bytes.len());
    let ends_early = limit.is_some_and(|limit| scanned.end != limit)
        || next.is_some_and(|next| next.previous_crc != scanned.chain.last_crc);
    replay_items(opened.sequence, &mut scanned.items, replay);
    if ends_early || scanned.end < header.initial_bytes as usize {
        replay.report_corruption((opened.sequence, scanned.end as u64), REASON_ENDS_EARLY);
    }
}

/// Replays the log's last segment. Also collects the records that may not have been synced, so that
/// recovery can write them again.
///
/// If the segment file is truncated or a later segment is missing, assumes that the whole file was
/// synced. Any invalid data in the file then counts as corruption.
fn replay_last(
    dir: &Path,
    opened: &OpenedSegment,
    bytes: &[u8],
    watermark: Option<SyncedOffset>,
    replay: &mut Replay,
    recovered: &mut Recovered,
) {
    let sequence = opened.sequence;
    let header = match &opened.header {
        Ok(header) => header,
        Err(reason) => return replay.report_corruption((sequence, 0), reason),
    };
    let matches_segment = |watermark: &SyncedOffset| {
        watermark.sequence == sequence && watermark.seed == header.seed()
    };
    let synced = watermark.filter(matches_segment).map_or(0, |watermark| watermark.bytes as usize);
    let is_truncated = bytes.len() < header.allocated_bytes as usize;
    let has_successor = watermark.is_some_and(|watermark| watermark.sequence > sequence);
    let min_durable = if is_truncated || has_successor { bytes.len() } else { synced };
    let mut scanned = scan(bytes, header, min_durable);
    let durable = scanned.durable;
    let split = scanned.items.partition_point(|item| match item {
        ScanItem::Record(offset, _) | ScanItem::Gap(offset) => *offset < durable,
    });
    let unconfirmed = scanned.items.split_off(split);
    replay_items(sequence, &mut scanned.items, replay);
    let end = scanned.end as u64;
    if is_truncated {
        replay.report_corruption((sequence, end), REASON_TRUNCATED);
    } else if scanned.end < synced.max(header.initial_bytes as usize) {
        replay.report_corruption((sequence, end), REASON_ENDS_EARLY);
    } else if scanned.is_torn {
        recovered.torn_write = Some(TornWrite { path: segment_path(dir, sequence), offset: end });
    }
    recovered.previous = (end.min(durable as u64), scanned.durable_crc);
    recovered.unconfirmed = unconfirmed.iter().filter_map(to_unconfirmed_record).collect();
}

fn to_unconfirmed_record(item: &ScanItem<'_>) -> Option<UnconfirmedRecord> {
    match item {
        // Do not copy `SyncMark` and `State` records into the new segment, because they describe
        // only the segment in which they were written.
        ScanItem::Record(_, record)
            if matches!(record.header.kind, RecordKind::SyncMark | RecordKind::State) =>
        {
            None
        }
        ScanItem::Record(_, record) => {
            Some(UnconfirmedRecord { header: record.header, body: record.body.to_vec() })
        }
        ScanItem::Gap(_) => {
            unreachable!("the scan has already discarded invalid data beyond the synced offset")
        }
    }
}

fn replay_items(sequence: u64, items: &mut [ScanItem<'_>], replay: &mut Replay) {
    for item in items {
        match item {
            ScanItem::Record(offset, record) => {
                let data = RecordData::Body(record.body);
                replay.apply_record((sequence, *offset as u64), &record.header, data);
            }
            ScanItem::Gap(offset) => {
                replay.report_corruption((sequence, *offset as u64), REASON_CORRUPT)
            }
        }
    }
}
