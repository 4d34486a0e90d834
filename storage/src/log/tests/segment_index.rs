//! Tests of segment indexes. They must reduce reads at startup, and even a corrupt or stale index
//! must not change the recovered state.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{
        GroupContents, TIMEOUT, block_on, build_all_indexes, config, entry, open, open_unencrypted,
        read_all_groups, read_group, write_and_wait,
    },
};
use crate::{
    Error, GroupId, LogPosition, LogStore,
    log::{
        LogExpectations, RecoveryReport, SegmentLog,
        clock::now,
        config::MIN_SEGMENT_BYTES,
        recovery::open::inspect_segments,
        segment::segment_path,
        segment_index::{INDEX_SUFFIX, index_path},
    },
    test_rng::TestRng,
};

const A: GroupId = GroupId(1);
const B: GroupId = GroupId(2);
const C: GroupId = GroupId(3);

type Files = BTreeMap<PathBuf, Vec<u8>>;

fn dir() -> &'static Path {
    Path::new("/log")
}

fn append(log: &SegmentLog, group: GroupId, from: u64, to: u64, bytes: usize) {
    let entries = (from..to).map(|index| entry(group, index / 10, index, bytes)).collect();
    write_and_wait(log, |log, done| log.append(group, entries, done))
        .expect("the write should succeed");
}

/// Fills the log with every record type, including relocated entries and an append larger than one
/// indexing step.
fn fill(log: &SegmentLog) {
    for round in 0..14 {
        append(log, A, 1 + round * 20, 21 + round * 20, 90);
        append(log, B, 1 + round * 3, 4 + round * 3, 400);
        if round == 3 {
            let vote = Bytes::from_static(b"b");
            write_and_wait(log, |log, done| log.save_vote(B, vote, done))
                .expect("the write should succeed");
            append(log, C, 0, 2, 30);
        }
        if round == 5 {
            write_and_wait(log, |log, done| log.truncate_after(B, Some(16), done))
                .expect("the write should succeed");
            append(log, B, 17, 19, 3000);
        }
        if round == 9 {
            // Purge most entries in the first segment, so that compaction copies its remaining
            // entries to the end of the log.
            let up_to = LogPosition { term: 16, index: 165 };
            write_and_wait(log, |log, done| log.purge(A, up_to, done))
                .expect("the write should succeed");
            write_and_wait(log, |log, done| log.drop_group(C, done))
                .expect("the write should succeed");
        }
    }
}

/// Returns the files and expected contents of a log whose sealed segments are all indexed.
fn indexed_log() -> (Files, BTreeMap<GroupId, GroupContents>) {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("opening should succeed");
    fill(&log);
    build_all_indexes(&log);
    let expected = read_all_groups(&log);
    drop(log);
    (disk.contents(), expected)
}

fn index_files(files: &Files) -> Vec<PathBuf> {
    let index_paths = files.keys().filter(|path| path.to_string_lossy().ends_with(INDEX_SUFFIX));
    index_paths.cloned().collect()
}

fn without_indexes(files: &Files) -> Files {
    let mut files = files.clone();
    files.retain(|path, _| !path.to_string_lossy().ends_with(INDEX_SUFFIX));
    files
}

fn open_files(files: &Files) -> (SegmentLog, RecoveryReport) {
    open(&SimDisk::with_files(files, 1)).expect("corruption should not make the open fail")
}

/// Returns a copy of the recovery report that can be compared between opens with and without
/// segment index files. The fields that would differ are set to 0.
fn comparable_report(report: &RecoveryReport) -> RecoveryReport {
    RecoveryReport { bytes_read: 0, indexed_segments: 0, ..report.clone() }
}

#[test]
fn indexed_log_recovers_same_state_with_fewer_reads() {
    let (files, expected) = indexed_log();
    let (log, unindexed_report) = open_files(&without_indexes(&files));
    drop(log);
    let (log, report) = open_files(&files);
    assert_eq!(comparable_report(&report), comparable_report(&unindexed_report));
    assert_eq!(
        report.indexed_segments,
        report.segments - 1,
        "every segment except the active one should be indexed"
    );
    assert!(report.segments > 3, "{report:?}");
    let last =
        files.keys().rfind(|path| path.extension().is_some_and(|extension| extension == "log"));
    let index_bytes: usize = index_files(&files).iter().map(|path| files[path].len()).sum();
    let last = files[last.expect("a segment should exist")].len();
    assert_eq!(report.bytes_read, (index_bytes + last) as u64);
    assert!(
        index_bytes as u64 * 2 < unindexed_report.bytes_read - last as u64,
        "indexes should be much smaller than their segments"
    );
    assert_eq!(read_all_groups(&log), expected);
}

#[test]
fn indexed_log_accepts_further_writes() {
    let (files, _) = indexed_log();
    let disk = SimDisk::with_files(&files, 1);
    let (log, _) = open(&disk).expect("opening should succeed");
    append(&log, A, 281, 400, 90);
    build_all_indexes(&log);
    let expected = read_all_groups(&log);
    drop(log);
    let (log, report) = open(&disk).expect("opening should succeed");
    assert_eq!(report.indexed_segments, report.segments - 1);
    assert_eq!(read_all_groups(&log), expected);
}

#[test]
fn corrupt_index_is_ignored_without_data_loss() {
    let (files, expected) = indexed_log();
    let (_, intact_report) = open_files(&files);
    let mut flips = 0;
    for path in index_files(&files) {
        for offset in (0..files[&path].len()).step_by(53) {
            let mut files = files.clone();
            files.get_mut(&path).expect("the file should exist")[offset] ^= 1 << (offset % 8);
            let (log, report) = open_files(&files);
            assert_eq!(
                report.indexed_segments,
                intact_report.indexed_segments - 1,
                "{} at {offset}",
                path.display()
            );
            assert_eq!(comparable_report(&report), comparable_report(&intact_report));
            assert_eq!(read_all_groups(&log), expected);
            flips += 1;
        }
        for len in [0, 3, 39, 43, files[&path].len() - 1] {
            let mut files = files.clone();
            files.get_mut(&path).expect("the file should exist").truncate(len);
            let (log, report) = open_files(&files);
            assert_eq!(
                report.indexed_segments,
                intact_report.indexed_segments - 1,
                "{} of {len}",
                path.display()
            );
            assert_eq!(read_all_groups(&log), expected);
        }
    }
    assert!(flips > 50);
}

#[test]
fn index_of_different_segment_is_ignored() {
    let (files, expected) = indexed_log();
    let (_, intact_report) = open_files(&files);
    let index_paths = index_files(&files);
    let mut swapped = files.clone();
    swapped.insert(index_paths[1].clone(), files[&index_paths[0]].clone());
    // Replace a second index file with one from a different log. That log has the same entries but
    // a different checksum salt.
    let earlier = SimDisk::new(2);
    let mut other = config(dir());
    other.salt ^= 1;
    let (log, _) = SegmentLog::open_with_disk(Arc::new(earlier.clone()), other)
        .expect("opening should succeed");
    fill(&log);
    build_all_indexes(&log);
    drop(log);
    swapped.insert(index_paths[2].clone(), earlier.contents()[&index_paths[2]].clone());
    let (log, report) = open_files(&swapped);
    assert_eq!(report.indexed_segments, intact_report.indexed_segments - 2);
    assert_eq!(comparable_report(&report), comparable_report(&intact_report));
    assert_eq!(read_all_groups(&log), expected);
}

#[test]
#[ignore = "slow"]
fn random_index_with_valid_checksum_does_not_panic() {
    let (files, _) = indexed_log();
    let index_paths = index_files(&files);
    let mut used = 0;
    for seed in 0..1000 {
        let mut rng = TestRng::new(seed);
        let mut files = files.clone();
        let path = &index_paths[rng.below(index_paths.len() as u64) as usize];
        let bytes = files.get_mut(path).expect("the file should exist");
        let end = bytes.len() - 4;
        for _ in 0..=rng.below(4) {
            let offset = 36 + rng.below(end as u64 - 36) as usize;
            bytes[offset] = rng.below(256) as u8;
        }
        let crc = crc32c::crc32c(&bytes[..end]);
        bytes[end..].copy_from_slice(&crc.to_le_bytes());
        let disk = SimDisk::with_files(&files, seed);
        let (log, report) = open(&disk).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        used += usize::from(report.indexed_segments == index_paths.len());
        for group in log.groups() {
            // The changed index file may give wrong entry locations. Reading such entries must
            // return an error instead of panicking.
            let read = block_on(log.read(group, 0..u64::MAX, 1 << 20));
            let is_expected =
                matches!(read, Ok(_) | Err(Error::Corruption { .. } | Error::Purged { .. }));
            assert!(is_expected, "seed {seed}: {read:?}");
        }
        // Check that the log still accepts appends. Use a new Raft group, with an id that the few
        // random changes to the index file cannot have produced.
        append(&log, GroupId(0x7777_7777), 0, 200, 90);
    }
    assert!(used > 100, "only {used} mutated indexes were accepted");
}

/// Corrupts an early live entry of group `A`. Returns its segment number and the modified files.
fn corrupt_entry(files: &Files, expected: &BTreeMap<GroupId, GroupContents>) -> (u64, Files) {
    let mut files = files.clone();
    let payload = expected[&A].entries[3].payload.clone();
    let find = |bytes: &[u8]| bytes.windows(payload.len()).position(|window| window == payload);
    let (path, offset) = files
        .iter()
        .find_map(|(path, bytes)| Some((path.clone(), find(bytes)?)))
        .expect("the payload should be in a segment");
    files.get_mut(&path).expect("the file should exist")[offset] ^= 1;
    let stem = path
        .file_stem()
        .expect("the segment should have a file name")
        .to_string_lossy()
        .into_owned();
    (u64::from_str_radix(&stem, 16).expect("the file name should be a sequence number"), files)
}

/// Builds the same log as [`indexed_log`] without encryption, so that tests can search for
/// payloads.
fn indexed_unencrypted_log() -> (Files, BTreeMap<GroupId, GroupContents>) {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    fill(&log);
    build_all_indexes(&log);
    let expected = read_all_groups(&log);
    drop(log);
    (disk.contents(), expected)
}

#[test]
fn indexed_segment_corruption_is_detected_on_read_and_next_open() {
    let (files, expected) = indexed_unencrypted_log();
    let (segment, files) = corrupt_entry(&files, &expected);
    let disk = SimDisk::with_files(&files, 1);
    let keys = config(dir()).keys;
    let inspected = inspect_segments(&disk, dir(), &LogExpectations::default(), &keys)
        .expect("the read should succeed");
    assert!(
        inspected.corrupt_groups.contains_key(&A),
        "inspection should ignore indexes and find the corruption: {inspected:?}"
    );
    let (log, report) = open(&disk).expect("opening should succeed");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    let index = expected[&A].entries[3].position.index;
    let read = block_on(log.read(A, index..index + 1, 1));
    assert!(matches!(read, Err(Error::Corruption { .. })), "{read:?}");
    let rejected =
        write_and_wait(&log, |log, done| log.save_vote(A, Bytes::from_static(b"a"), done));
    assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
    assert_eq!(read_group(&log, B).expect("readable"), expected[&B]);
    build_all_indexes(&log);
    assert!(!disk.contents().contains_key(&index_path(dir(), segment)));
    drop(log);
    let (_, report) = open(&disk).expect("opening should succeed");
    assert_eq!(report.corrupt_groups.keys().collect::<Vec<_>>(), [&A], "{report:?}");
    let paths: BTreeSet<_> =
        report.corruptions.iter().map(|corruption| corruption.path.clone()).collect();
    assert_eq!(paths, BTreeSet::from([segment_path(dir(), segment)]));
}

#[test]
fn scrub_detects_corruption_in_indexed_segment() {
    let (files, expected) = indexed_unencrypted_log();
    let (segment, files) = corrupt_entry(&files, &expected);
    let disk = SimDisk::with_files(&files, 1);
    let (log, _) = open(&disk).expect("opening should succeed");
    let mut corruptions = 0;
    loop {
        let step = log.scrub(4 << 10).expect("no disk fault is injected");
        corruptions += step.corruptions;
        if step.is_last {
            break;
        }
    }
    assert_eq!(corruptions, 1);
    assert!(log.corruption(A).is_some() && log.corruption(B).is_none());
    build_all_indexes(&log);
    assert!(!disk.contents().contains_key(&index_path(dir(), segment)));
}

#[test]
fn corrupt_segment_is_not_indexed() {
    let (files, expected) = indexed_unencrypted_log();
    let (log, _) = open_files(&files);
    drop(log);
    let disk = SimDisk::with_files(&without_indexes(&files), 1);
    let (log, report) = open(&disk).expect("opening should succeed");
    assert!(report.corruptions.is_empty());
    // Corrupt an entry's payload while the log is open, so that the index builder is the first to
    // read the corrupt data.
    let payload = expected[&A].entries[3].payload.clone();
    let corrupted = std::cell::Cell::new(0);
    disk.mutate_files(|bytes| {
        let position = bytes.windows(payload.len()).position(|window| window == payload);
        if let Some(offset) = position {
            bytes[offset] ^= 1;
            corrupted.set(corrupted.get() + 1);
        }
    });
    assert!(corrupted.get() > 0);
    build_all_indexes(&log);
    let sealed = report.segments;
    let index_count = index_files(&disk.contents()).len();
    assert_eq!(
        index_count,
        sealed - corrupted.get(),
        "every segment except the corrupt ones should be indexed"
    );
}

#[test]
fn indexes_are_deleted_with_their_segments() {
    let (files, _) = indexed_log();
    let disk = SimDisk::with_files(&files, 1);
    let (log, _) = open(&disk).expect("opening should succeed");
    let purge = |log: &SegmentLog, group, index| {
        let up_to = LogPosition { term: 40, index };
        write_and_wait(log, |log, done| log.purge(group, up_to, done))
            .expect("the write should succeed");
    };
    purge(&log, A, 280);
    purge(&log, B, 42);
    append(&log, A, 281, 282, 90);
    // Poll until some index files are gone, because the writer thread deletes unneeded segments
    // only after it has acknowledged the purge.
    let started_at = now();
    while index_files(&disk.contents()).len() == index_files(&files).len() {
        assert!(now() < started_at + TIMEOUT, "the indexes of dead segments should be deleted");
        std::thread::yield_now();
        build_all_indexes(&log);
    }
    let orphaned_indexes = |disk: &SimDisk| -> Vec<PathBuf> {
        let files = disk.contents();
        let segments: Vec<_> =
            index_files(&files).iter().map(|path| path.with_extension("log")).collect();
        segments.into_iter().filter(|path| !files.contains_key(path)).collect()
    };
    // Close the log before checking for index files without a segment, because its writer thread
    // may still be deleting segments.
    log.close();
    build_all_indexes(&log);
    assert_eq!(orphaned_indexes(&disk), Vec::<PathBuf>::new());
    drop(log);
    // Simulate an orphaned index left by a crashed process.
    let mut files = disk.contents();
    files.insert(index_path(dir(), 1), vec![0; 64]);
    let disk = SimDisk::with_files(&files, 1);
    drop(open(&disk).expect("opening should succeed"));
    assert_eq!(orphaned_indexes(&disk), Vec::<PathBuf>::new());
}

#[test]
fn index_write_failure_is_reported_and_not_retried() {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("opening should succeed");
    fill(&log);
    let mut failed = 0;
    loop {
        // Let each call read a whole log segment, so that the injected disk failure happens while
        // the index file is written and not while the segment is read.
        let read = log.build_indexes(MIN_SEGMENT_BYTES as usize * 2);
        match read {
            Ok(0) => break,
            Ok(_) => disk.fail_after(2),
            Err(error) => {
                assert!(matches!(error, Error::Io { .. }), "{error:?}");
                failed += 1;
                assert!(failed < 100, "a failed index should not be retried");
            }
        }
    }
    assert!(failed > 0);
    disk.clear_faults();
    let expected = read_all_groups(&log);
    drop(log);
    let (log, report) = open(&disk).expect("opening should succeed");
    assert!(report.corruptions.is_empty());
    assert_eq!(read_all_groups(&log), expected);
}
