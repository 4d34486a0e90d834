//! Opens the log: recovers its contents, syncs them, and starts a new segment.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
};

use super::{
    DirListing, REASON_MISSING_FILE, Recovered, UnconfirmedRecord, recover,
    replay::{RecordData, Replay, ReplayOutput},
    scan::scan,
};
use crate::{
    Error, GroupId, Keyring,
    encryption::NO_KEY,
    error::io_error,
    log::{
        config::{LogExpectations, SegmentLogConfig},
        disk::{Disk, DiskFile},
        format::{
            CrcChain, LOG_GROUP, RecordHeader, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader,
            body::{self, GroupSummary},
        },
        report::RecoveryReport,
        segment::{ActiveSegment, Segment, segment_path},
        segment_index::index_path,
        sync_watermark::SyncWatermark,
        written_group::{SegmentUsage, WrittenGroup},
    },
};

/// Name of the file that is locked while a process has the log open.
const LOCK_FILE: &str = "lock";
/// Suffix of a file that has not yet been renamed into place.
const TEMP_SUFFIX: &str = ".new";

/// A Raft log that has just been opened: the recovered state of its groups, and its open files.
pub(crate) struct OpenedLog {
    pub(crate) groups: BTreeMap<GroupId, WrittenGroup>,
    pub(crate) usage: SegmentUsage,
    pub(crate) segments: BTreeMap<u64, Segment>,
    /// Segments that have a valid index file.
    pub(crate) indexed: BTreeSet<u64>,
    pub(crate) active: ActiveSegment,
    pub(crate) watermark: SyncWatermark,
    /// Exclusive file lock that prevents other processes from using the log directory.
    pub(crate) lock: Arc<dyn DiskFile>,
}

/// Callback that returns the minimum number of log records that each Raft group must have,
/// according to the node's other files.
pub(crate) type LoadExpectations<'a> = Box<dyn FnOnce() -> Result<LogExpectations, Error> + 'a>;

/// Opens the log in `config.dir`. Calls `load_expectations` after reading the segments and before
/// writing new records.
pub(crate) fn open(
    disk: &dyn Disk,
    config: &mut SegmentLogConfig,
    load_expectations: LoadExpectations<'_>,
) -> Result<(OpenedLog, RecoveryReport), Error> {
    let dir = &config.dir.clone();
    disk.create_dir(dir).map_err(|source| io_error("create", dir, source))?;
    let lock = dir.join(LOCK_FILE);
    let lock = disk.lock(&lock).map_err(|source| io_error("lock", &lock, source))?;
    let listing = remove_stray_files(disk, dir)?;
    let sequences = &listing.segments;
    let mut replay = Replay::new(dir);
    let recovered = recover(disk, dir, &listing, &mut replay)?;
    // Sync all log segments. If the previous process was killed, recovery may have read data that
    // is only in the page cache and not yet on disk.
    for (sequence, segment) in &recovered.segments {
        let path = segment_path(dir, *sequence);
        segment.file.sync_all().map_err(|source| io_error("fsync", &path, source))?;
    }
    disk.sync_dir(dir).map_err(|source| io_error("fsync", dir, source))?;

    config.expectations = load_expectations()?;
    // Add the Raft groups that are known only from checkpoints or from possibly unsynced records.
    // The checks below may find such a group corrupt, and the new segment can store that fact only
    // if it has a summary of the group.
    let expected = config.expectations.min_records.keys().copied();
    let unconfirmed = recovered.unconfirmed.iter().map(|record| record.header.group);
    expected.chain(unconfirmed).for_each(|group| replay.ensure_group(group));
    let mut summaries = replay.summaries();
    let plan = NewSegment {
        sequence: recovered.last_sequence + 1,
        epoch: recovered.epoch.saturating_add(1),
        salt: config.salt,
        segment_bytes: config.segment_bytes,
        previous: recovered.previous,
        first_segment: sequences.first().copied().unwrap_or(recovered.last_sequence + 1),
        unconfirmed: &recovered.unconfirmed,
    };
    let (_, _, offsets) = plan.encode(&summaries);
    for (offset, record) in offsets.into_iter().zip(&recovered.unconfirmed) {
        replay.apply_record(
            (plan.sequence, offset),
            &record.header,
            RecordData::Body(&record.body),
        );
    }
    check_missing_first_segments(sequences, &mut replay);
    let replayed = replay.finish(&config.expectations, &config.keys.view());
    // Save in the new segment which groups are corrupt, so that this is still known after the
    // corrupt segments are deleted.
    for summary in &mut summaries {
        summary.is_corrupt |=
            replayed.groups.get(&summary.id()).is_some_and(|group| group.corruption.is_some());
    }
    let (header, bytes, _) = plan.encode(&summaries);
    let active = create_segment(disk, config, &header, &bytes)?;
    // Replace and sync the watermark file, which records how far the log is synced. Without the
    // sync, a power loss could bring back the old watermark, which may refer to segments that are
    // missing.
    let watermark = SyncWatermark::create(disk, dir, active.synced_offset())?;
    let report = report(&replayed, &recovered, sequences.len(), active.epoch);
    let mut segments: BTreeMap<u64, Segment> = recovered.segments.into_iter().collect();
    if let Some(last) =
        segments.get_mut(&recovered.last_sequence).filter(|_| recovered.previous.0 > 0)
    {
        // Truncate the previous segment to release its unused preallocated space. This is safe now,
        // because the new segment's header stores the valid length.
        let path = segment_path(dir, recovered.last_sequence);
        let result = last.file.set_len(recovered.previous.0);
        result.map_err(|source| io_error("truncate", &path, source))?;
        last.bytes = recovered.previous.0;
    }
    let segment = Segment { file: active.file.clone(), bytes: active.end };
    segments.insert(active.sequence, segment);
    let (groups, usage, indexed) = (replayed.groups, replayed.usage, recovered.indexed);
    Ok((OpenedLog { groups, usage, segments, indexed, active, watermark, lock }, report))
}

/// Creates the next log segment. Its first record holds `summaries`, the current state of each Raft
/// group. The file is synced before it gets its final name.
pub(crate) fn roll_segment(
    disk: &dyn Disk,
    config: &SegmentLogConfig,
    active: &ActiveSegment,
    first_segment: u64,
    summaries: &[GroupSummary],
) -> Result<ActiveSegment, Error> {
    let plan = NewSegment {
        sequence: active.sequence + 1,
        epoch: active.epoch,
        salt: config.salt,
        segment_bytes: config.segment_bytes,
        previous: (active.end, active.chain.last_crc),
        first_segment,
        unconfirmed: &[],
    };
    let (header, bytes, _) = plan.encode(summaries);
    create_segment(disk, config, &header, &bytes)
}

struct NewSegment<'a> {
    sequence: u64,
    epoch: u64,
    salt: u64,
    segment_bytes: u64,
    previous: (u64, u32),
    first_segment: u64,
    unconfirmed: &'a [UnconfirmedRecord],
}

impl NewSegment<'_> {
    /// Encodes the start of a new log segment, including the records that recovery copies because
    /// they may not be synced. Returns the segment header, the encoded bytes, and the offset of
    /// each copied record.
    fn encode(&self, summaries: &[GroupSummary]) -> (SegmentHeader, Vec<u8>, Vec<u64>) {
        let mut header = SegmentHeader {
            allocated_bytes: 0,
            sequence: self.sequence,
            epoch: self.epoch,
            salt: self.salt,
            previous_bytes: self.previous.0,
            previous_crc: self.previous.1,
            initial_bytes: 0,
        };
        // Encode the records twice, because the segment header and the records depend on each
        // other. The first pass measures the total length, which the header stores. The second pass
        // computes the record checksums, which depend on the final header.
        let (bytes, _) = self.encode_records(&header, summaries);
        let bytes = u32::try_from(bytes.len()).expect("a state record is far smaller than 4 GiB");
        header.initial_bytes = bytes;
        let nominal = u32::try_from(self.segment_bytes).expect("segments are smaller than 4 GiB");
        header.allocated_bytes = nominal.max(bytes);
        let (bytes, offsets) = self.encode_records(&header, summaries);
        (header, bytes, offsets)
    }

    fn encode_records(
        &self,
        header: &SegmentHeader,
        summaries: &[GroupSummary],
    ) -> (Vec<u8>, Vec<u64>) {
        let mut out = header.encode().to_vec();
        let mut chain = CrcChain::new(header);
        let synced_offset = SEGMENT_HEADER_BYTES as u32;
        let state = RecordHeader {
            kind: RecordKind::State,
            group: LOG_GROUP,
            record_number: 0,
            key_id: NO_KEY,
            synced_offset,
        };
        chain.append_record(&mut out, state, |out| {
            body::encode_state(out, self.first_segment, summaries)
        });
        let mut offsets = Vec::with_capacity(self.unconfirmed.len());
        for record in self.unconfirmed {
            offsets.push(out.len() as u64);
            let header = RecordHeader { synced_offset, ..record.header };
            chain.append_record(&mut out, header, |out| out.extend_from_slice(&record.body));
        }
        (out, offsets)
    }
}

fn create_segment(
    disk: &dyn Disk,
    config: &SegmentLogConfig,
    header: &SegmentHeader,
    bytes: &[u8],
) -> Result<ActiveSegment, Error> {
    let path = segment_path(&config.dir, header.sequence);
    let temp_path = path.with_extension("log.new");
    let file = disk
        .create(&temp_path, header.allocated_bytes.into())
        .map_err(|source| io_error("create", &temp_path, source))?;
    file.write_at(bytes, 0).map_err(|source| io_error("write", &temp_path, source))?;
    file.sync_all().map_err(|source| io_error("fsync", &temp_path, source))?;
    disk.rename(&temp_path, &path).map_err(|source| io_error("rename", &temp_path, source))?;
    disk.sync_dir(&config.dir).map_err(|source| io_error("fsync", &config.dir, source))?;
    let mut chain = CrcChain::new(header);
    chain.last_crc = scan(bytes, header, 0).chain.last_crc;
    let end = bytes.len() as u64;
    Ok(ActiveSegment {
        sequence: header.sequence,
        epoch: header.epoch,
        file,
        chain,
        end,
        synced: end,
    })
}

/// Reads a stopped node's log and reports its contents, without writing anything.
pub(crate) fn inspect_segments(
    disk: &dyn Disk,
    dir: &Path,
    expectations: &LogExpectations,
    keys: &Keyring,
) -> Result<RecoveryReport, Error> {
    // Ignore index files, because an inspection must verify the segments themselves.
    let listing = DirListing { indexes: BTreeSet::new(), ..DirListing::list(disk, dir)? };
    let sequences = &listing.segments;
    let mut replay = Replay::new(dir);
    let recovered = recover(disk, dir, &listing, &mut replay)?;
    let expected = expectations.min_records.keys().copied();
    expected.for_each(|group| replay.ensure_group(group));
    for record in &recovered.unconfirmed {
        let location = (recovered.last_sequence + 1, 0);
        replay.apply_record(location, &record.header, RecordData::Body(&record.body));
    }
    check_missing_first_segments(sequences, &mut replay);
    let replayed = replay.finish(expectations, &keys.view());
    Ok(report(&replayed, &recovered, sequences.len(), recovered.epoch))
}

/// Reports corruption if the log's oldest segment files are missing. The expected first segment is
/// known from the replayed log records.
fn check_missing_first_segments(sequences: &[u64], replay: &mut Replay) {
    let expected_first = replay.first_segment;
    if sequences.first().is_some_and(|first| *first > expected_first && expected_first > 0) {
        replay.report_corruption((expected_first, 0), REASON_MISSING_FILE);
    }
}

fn report(
    replayed: &ReplayOutput,
    recovered: &Recovered,
    segments: usize,
    epoch: u64,
) -> RecoveryReport {
    let groups = replayed.groups.iter();
    RecoveryReport {
        corrupt_groups: groups
            .filter_map(|(id, group)| Some((*id, group.corruption.clone()?)))
            .collect(),
        groups: replayed.groups.iter().map(|(id, group)| (*id, group.log_state())).collect(),
        corruptions: replayed.corruptions.clone(),
        torn_write: recovered.torn_write.clone(),
        segments,
        indexed_segments: recovered.indexed.len(),
        records: replayed.records,
        bytes_read: recovered.bytes,
        epoch,
    }
}

/// Deletes temporary files and orphaned index files, and returns the directory listing.
fn remove_stray_files(disk: &dyn Disk, dir: &Path) -> Result<DirListing, Error> {
    let listing = disk.list(dir).map_err(|source| io_error("list", dir, source))?;
    for name in listing.iter().filter(|name| name.ends_with(TEMP_SUFFIX)) {
        let path = dir.join(name);
        disk.remove(&path).map_err(|source| io_error("remove", &path, source))?;
    }
    let listing = DirListing::list(disk, dir)?;
    let orphans =
        listing.indexes.iter().filter(|sequence| listing.segments.binary_search(sequence).is_err());
    for sequence in orphans {
        let path = index_path(dir, *sequence);
        disk.remove(&path).map_err(|source| io_error("remove", &path, source))?;
    }
    Ok(listing)
}
