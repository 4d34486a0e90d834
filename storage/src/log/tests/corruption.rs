//! Tests with flipped bits, missing files and random bytes. The log must open, report the affected
//! groups, and never return data that was not written.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{
        GroupContents, block_on, config, entry, open, open_unencrypted, read_all_groups,
        read_group, write_and_wait,
    },
};
use crate::{
    Error, GroupId, Keyring, LogPosition, LogStore,
    log::{
        RecoveryReport, SegmentLog,
        format::{
            CrcChain, RecordHeader, RecordKind, SegmentHeader,
            body::{self, GroupSummary},
        },
        recovery::scan::{ScanItem, scan},
        segment::segment_path,
    },
    test_rng::TestRng,
};

const A: GroupId = GroupId(1);
const B: GroupId = GroupId(2);
const C: GroupId = GroupId(3);

type Files = BTreeMap<PathBuf, Vec<u8>>;
type ExpectedGroups = BTreeMap<GroupId, GroupContents>;

fn append(log: &SegmentLog, group: GroupId, from: u64, to: u64, bytes: usize) {
    let entries = (from..to).map(|index| entry(group, index / 10, index, bytes)).collect();
    write_and_wait(log, |log, done| log.append(group, entries, done))
        .expect("the write should succeed");
}

fn vote(log: &SegmentLog, group: GroupId, vote: &'static str) {
    let vote = Bytes::from_static(vote.as_bytes());
    write_and_wait(log, |log, done| log.save_vote(group, vote, done))
        .expect("the write should succeed");
}

/// Returns the files and contents of a cleanly closed log with several segments and record types.
fn sample_log() -> (Files, ExpectedGroups) {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk).expect("opening should succeed");
    vote(&log, A, "a1");
    for round in 0..8 {
        append(&log, A, 1 + round * 20, 21 + round * 20, 90);
        append(&log, B, 1 + round * 3, 4 + round * 3, 400);
        if round == 3 {
            vote(&log, B, "b");
            append(&log, C, 0, 2, 30);
            let up_to = LogPosition { term: 1, index: 15 };
            write_and_wait(&log, |log, done| log.purge(A, up_to, done))
                .expect("the write should succeed");
        }
        if round == 5 {
            write_and_wait(&log, |log, done| log.truncate_after(B, Some(11), done))
                .expect("the write should succeed");
            append(&log, B, 12, 19, 300);
        }
    }
    vote(&log, C, "c");
    let expected_groups = read_all_groups(&log);
    drop(log);
    (disk.contents(), expected_groups)
}

fn open_files(files: &Files) -> Result<(SegmentLog, RecoveryReport), Error> {
    open(&SimDisk::with_files(files, 1))
}

/// Returns the segment files in order.
fn segments(files: &Files) -> impl DoubleEndedIterator<Item = (&PathBuf, &Vec<u8>)> {
    files.iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "log"))
}

/// Returns the known synced length of each segment.
fn durable_lengths(files: &Files) -> BTreeMap<PathBuf, usize> {
    let mut durable_lengths = BTreeMap::new();
    let mut previous: Option<&PathBuf> = None;
    for (path, bytes) in segments(files) {
        let header = SegmentHeader::decode(bytes).expect("the header should be valid");
        if let Some(previous) = previous {
            durable_lengths.insert(previous.clone(), header.previous_bytes as usize);
        }
        durable_lengths.insert(path.clone(), scan(bytes, &header, 0).durable);
        previous = Some(path);
    }
    durable_lengths
}

/// Asserts that every group is either intact or reported as corrupt.
fn assert_intact_unless_reported(
    report: &RecoveryReport,
    log: &SegmentLog,
    expected_groups: &ExpectedGroups,
    context: &str,
) {
    for (group, contents) in expected_groups {
        if report.corrupt_groups.contains_key(group) {
            let read = block_on(log.read(*group, 0..99, 1));
            assert!(matches!(read, Err(Error::Corruption { .. })), "{context}: {read:?}");
        } else {
            assert_eq!(
                read_group(log, *group).expect("readable"),
                *contents,
                "{context}, {group:?}"
            );
        }
    }
    let known_groups: BTreeSet<_> = log.groups().into_iter().collect();
    assert!(
        known_groups.iter().all(|group| expected_groups.contains_key(group)),
        "{context}: {known_groups:?}"
    );
}

#[test]
#[ignore = "slow"]
fn bit_flips_are_reported_or_harmless() {
    let (files, expected_groups) = sample_log();
    assert!(files.len() >= 3, "the sample log should span several segments");
    let durable_lengths = durable_lengths(&files);
    let (mut flips, mut isolated) = (0, 0);
    for (path, bytes) in &files {
        // Flip a bit in every 13th byte of the file. Records are aligned to 8 bytes, so a step of
        // 13 hits a different position in each record. Over many records, this covers every header
        // field.
        for offset in (0..bytes.len()).step_by(13) {
            let mut files = files.clone();
            files.get_mut(path).expect("the file should exist")[offset] ^= 1 << (offset % 8);
            let context = format!("{} at {offset}", path.display());
            let (log, report) =
                open_files(&files).expect("corruption should not make the open fail");
            assert_intact_unless_reported(&report, &log, &expected_groups, &context);
            if durable_lengths.get(path).is_some_and(|durable_lengths| offset < *durable_lengths) {
                assert!(
                    !report.corruptions.is_empty(),
                    "{context}: the corruption should be detected"
                );
                flips += 1;
                isolated += usize::from(report.corrupt_groups.len() < expected_groups.len());
            }
        }
    }
    assert!(
        flips > 1000 && isolated * 2 > flips,
        "only {isolated} of {flips} bit flips left a group intact"
    );
}

#[test]
fn corruption_is_attributed_to_group_that_lost_records() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, A, 1, 2, 200);
    append(&log, B, 1, 2, 200);
    append(&log, A, 2, 3, 200);
    append(&log, B, 2, 3, 200);
    drop(log);
    let mut files = disk.contents();
    let bytes = files.values_mut().next().expect("a segment should exist");
    let text = b"2/0/1;2/0/1;";
    let offset = bytes
        .windows(text.len())
        .position(|window| window == text)
        .expect("the payload should be in the segment");
    bytes[offset + 50] ^= 4;
    let (log, report) = open_files(&files).expect("corruption should not make the open fail");
    assert_eq!(report.corrupt_groups.keys().copied().collect::<Vec<_>>(), vec![B]);
    assert_eq!(read_group(&log, A).expect("readable").entries.len(), 2);
}

/// Checks that a scrub of the last segment marks only the Raft group that lost records as corrupt.
/// The scrub can be this precise because the running log knows each group's latest record. Recovery
/// at startup does not have this information.
#[test]
fn corruption_found_by_scrub_affects_only_owning_group() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, B, 1, 2, 200);
    append(&log, A, 1, 2, 200);
    disk.mutate_files(|bytes| {
        let text = b"1/0/1;1/0/1;";
        if let Some(offset) = bytes.windows(text.len()).position(|window| window == text) {
            bytes[offset + 50] ^= 4;
        }
    });
    while !log.scrub(4 << 10).expect("no disk fault is injected").is_last {}
    assert!(log.corruption(A).is_some() && log.corruption(B).is_none());
    write_and_wait(&log, |log, done| log.drop_group(A, done)).expect("the write should succeed");
    drop(log);
    let (log, report) = open(&disk).expect("opening should succeed");
    assert!(report.corrupt_groups.is_empty(), "{report:?}");
    assert_eq!(read_group(&log, B).expect("readable").entries.len(), 1);
}

/// Flips a bit in the oldest copy of `text`, and scrubs the whole log in steps of 1 KiB.
fn corrupt_and_scrub(disk: &SimDisk, log: &SegmentLog, text: &[u8]) {
    // Stall the writer thread, so that it cannot delete the corrupt segment during the scrub.
    disk.block_syncs();
    let is_flipped = Cell::new(false);
    disk.mutate_files(|bytes| {
        if let Some(offset) = bytes.windows(text.len()).position(|window| window == text)
            && !is_flipped.replace(true)
        {
            bytes[offset] ^= 4;
        }
    });
    while !log.scrub(1 << 10).expect("no disk fault is injected").is_last {}
    disk.unblock_syncs();
}

#[test]
fn scrub_continues_after_corrupt_record_larger_than_its_step() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, A, 1, 2, 3000);
    append(&log, B, 1, 2, 200);
    corrupt_and_scrub(&disk, &log, b"1/0/1;1/0/1;");
    assert!(log.corruption(A).is_some() && log.corruption(B).is_none());
}

#[test]
fn scrub_finds_record_that_follows_corruption_and_ends_in_next_step() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, A, 1, 2, 200);
    append(&log, B, 1, 2, 3000);
    // A sync mark can lie between the two records. Corrupt it too.
    disk.mutate_files(|bytes| {
        let Ok(header) = SegmentHeader::decode(bytes) else { return };
        let start = scan(bytes, &header, 0).items.iter().find_map(|item| match item {
            ScanItem::Record(offset, record) if record.header.group == B => Some(*offset),
            _ => None,
        });
        if let Some(start) = start {
            bytes[start - 8..start].fill(0xff);
        }
    });
    corrupt_and_scrub(&disk, &log, b"1/0/1;1/0/1;");
    assert!(log.corruption(A).is_some() && log.corruption(B).is_none());
}

#[test]
fn failed_read_during_scrub_marks_no_group_corrupt() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    (1..=30).for_each(|index| append(&log, A, index, index + 1, 1000));
    let scrub = || log.scrub(1 << 10);
    let steps = 1 + (0..1000).position(|_| scrub().unwrap().is_last).unwrap();
    for failing_step in 0..steps {
        (0..failing_step).for_each(|_| assert!(!scrub().unwrap().is_last));
        disk.fail_after(0);
        assert!(scrub().is_err());
        assert!((0..1000).any(|_| scrub().unwrap().is_last));
        assert!(log.corruption(A).is_none(), "step {failing_step} failed");
    }
}

/// Only the summary at the start of the next segment shows that the group lost its last record.
#[test]
fn scrub_detects_loss_of_last_record_of_group_in_sealed_segment() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    vote(&log, A, "latest vote");
    (1..=20).for_each(|index| append(&log, B, index, index + 1, 1000));
    assert_eq!(segments(&disk.contents()).count(), 2);
    corrupt_and_scrub(&disk, &log, b"latest vote");
    assert!(log.corruption(A).is_some() && log.corruption(B).is_none());
}

#[test]
fn corrupt_group_rejects_writes_until_dropped() {
    let (mut files, expected_groups) = sample_log();
    let first = files.values_mut().next().expect("a segment should exist");
    first[3000] ^= 1;
    let disk = SimDisk::with_files(&files, 2);
    let (log, report) = open(&disk).expect("corruption should not make the open fail");
    let corrupt_groups: Vec<GroupId> = report.corrupt_groups.keys().copied().collect();
    assert!(!corrupt_groups.is_empty());
    for group in &corrupt_groups {
        let rejected = write_and_wait(&log, |log, done| log.save_vote(*group, Bytes::new(), done));
        assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
        let rejected = write_and_wait(&log, |log, done| log.append(*group, vec![], done));
        assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
    }
    drop(log);
    let (log, report) = open(&disk).expect("corruption should not make the open fail");
    assert_eq!(
        report.corrupt_groups.keys().copied().collect::<Vec<_>>(),
        corrupt_groups,
        "corrupt groups should stay corrupt after reopening"
    );
    for group in &corrupt_groups {
        write_and_wait(&log, |log, done| log.drop_group(*group, done))
            .expect("the write should succeed");
        append(&log, *group, 1, 3, 50);
    }
    drop(log);
    let (log, report) = open(&disk).expect("opening should succeed");
    assert!(report.corrupt_groups.is_empty(), "{report:?}");
    for group in expected_groups.keys() {
        let expected =
            if corrupt_groups.contains(group) { 2 } else { expected_groups[group].entries.len() };
        assert_eq!(read_group(&log, *group).expect("readable").entries.len(), expected);
    }
}

#[test]
fn missing_segment_corrupts_groups_with_records_in_it() {
    let (files, expected_groups) = sample_log();
    for (path, _) in segments(&files) {
        let mut files = files.clone();
        files.remove(path);
        let (log, report) = open_files(&files).expect("corruption should not make the open fail");
        assert!(
            report.corruptions.iter().any(|corruption| corruption.reason == "the file is missing")
        );
        assert!(report.corrupt_groups.contains_key(&A), "{report:?}");
        assert_intact_unless_reported(&report, &log, &expected_groups, &path.display().to_string());
    }
}

#[test]
fn log_shorter_than_checkpoint_is_corrupt() {
    let (files, _) = sample_log();
    let (log, _) = open_files(&files).expect("opening should succeed");
    let records = |group| log.durable_record_count(group);
    assert!(records(A) > 0 && records(B) > 0);
    let mut log_config = config(Path::new("/log"));
    log_config.expectations.min_records =
        BTreeMap::from([(A, records(A) + 1), (B, records(B)), (C, 0), (GroupId(8), 1)]);
    let disk = SimDisk::with_files(&files, 3);
    let (log, report) =
        SegmentLog::open_with_disk(Arc::new(disk), log_config).expect("opening should succeed");
    assert_eq!(report.corrupt_groups.keys().copied().collect::<Vec<_>>(), vec![A, GroupId(8)]);
    let rejected = write_and_wait(&log, |log, done| log.save_vote(GroupId(8), Bytes::new(), done));
    assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
}

/// Returns the files that a killed process would leave, without a clean shutdown of the log.
fn files_after_kill(disk: &SimDisk) -> (Files, ExpectedGroups) {
    let (log, _) = open(disk).expect("opening should succeed");
    for round in 0..6 {
        append(&log, A, 1 + round * 4, 5 + round * 4, 90);
        append(&log, B, 1 + round, 2 + round, 400);
    }
    let expected_groups = read_all_groups(&log);
    // Write one more record, so that the watermark file shows the earlier writes as synced. The log
    // updates that file only after it has acknowledged a write.
    vote(&log, C, "c");
    let files = disk.contents();
    (files, expected_groups)
}

/// Destroys the last segment's data, starting at `percent` percent of its used length.
fn destroy_tail(files: &mut Files, percent: usize, destroy: fn(&mut Vec<u8>, usize)) {
    let last = segments(files).next_back().expect("a segment should exist").0.clone();
    let bytes = files.get_mut(&last).expect("the segment should exist");
    let used =
        bytes.iter().rposition(|byte| *byte != 0).expect("the segment should contain data") + 1;
    destroy(bytes, used * percent / 100);
}

const DESTROY_MODES: [fn(&mut Vec<u8>, usize); 2] =
    [Vec::truncate, |bytes, offset| bytes[offset..].fill(0)];

#[test]
fn lost_acknowledged_tail_is_corruption_not_torn_write() {
    let (files, expected_groups) = files_after_kill(&SimDisk::new(1));
    for destroy in DESTROY_MODES {
        for percent in (0..95).step_by(5) {
            let mut files = files.clone();
            destroy_tail(&mut files, percent, destroy);
            let (log, report) =
                open_files(&files).expect("corruption should not make the open fail");
            assert!(
                !report.corruptions.is_empty() && report.torn_write.is_none(),
                "{percent}: {report:?}"
            );
            let known_groups = log.groups().into_iter();
            assert!(
                known_groups.clone().all(|group| report.corrupt_groups.contains_key(&group)),
                "{report:?}"
            );
            assert!(
                percent < 50 || known_groups.count() >= expected_groups.len(),
                "{percent}: {report:?}"
            );
        }
    }
}

#[test]
fn synced_watermark_detects_lost_tail_after_power_loss() {
    for destroy in DESTROY_MODES {
        let disk = SimDisk::new(1);
        let (log, _) = open(&disk).expect("opening should succeed");
        (1..20).for_each(|index| append(&log, A, index, index + 1, 90));
        log.build_indexes(0).expect("no disk fault is injected");
        disk.crash_after(0);
        drop(log);
        disk.power_cut();
        let mut files = disk.contents();
        destroy_tail(&mut files, 60, destroy);
        let (_, report) = open_files(&files).expect("corruption should not make the open fail");
        assert_eq!(
            report.corrupt_groups.keys().copied().collect::<Vec<_>>(),
            vec![A],
            "{report:?}"
        );
    }
}

#[test]
fn log_opens_without_watermark_file() {
    let (mut files, expected_groups) = sample_log();
    files.retain(|path, _| path.extension().is_some());
    let (log, report) = open_files(&files).expect("opening should succeed");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    assert_eq!(read_all_groups(&log), expected_groups);
}

#[test]
fn torn_write_is_truncated_and_not_reported_as_corruption() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, A, 1, 4, 100);
    disk.fail_next_sync();
    let entries = (4..7).map(|index| entry(A, 0, index, 600)).collect();
    write_and_wait(&log, |log, done| log.append(A, entries, done))
        .expect_err("the sync should fail");
    drop(log);
    let mut files = disk.contents();
    let bytes = files.values_mut().next().expect("a segment should exist");
    let text = b"1/0/5;1/0/5;";
    let offset = bytes
        .windows(text.len())
        .position(|window| window == text)
        .expect("the payload should be in the segment");
    bytes[offset..offset + 512].fill(0);
    let (log, report) = open_files(&files).expect("opening should succeed");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    assert!(report.torn_write.is_some());
    assert_eq!(read_group(&log, A).expect("readable").entries.len(), 3);
}

/// The records of such a segment may be the only copy of accepted messages.
#[test]
fn last_segment_with_corrupt_header_is_not_truncated() {
    let (mut files, _) = sample_log();
    let path = segments(&files).next_back().expect("a segment should exist").0.clone();
    files.get_mut(&path).expect("the segment should exist")[0] ^= 1;
    let disk = SimDisk::with_files(&files, 1);
    let _log = open(&disk).expect("opening should succeed");
    assert_eq!(disk.contents().get(&path).map(Vec::len), Some(files[&path].len()));
}

#[test]
fn unknown_format_version_is_rejected() {
    let (mut files, _) = sample_log();
    let bytes = files.values_mut().next().expect("a segment should exist");
    bytes[8] = 3;
    let crc = crc32c::crc32c(&bytes[..60]).to_le_bytes();
    bytes[60..64].copy_from_slice(&crc);
    let opened = open_files(&files).map(|_| ());
    assert!(matches!(opened, Err(Error::UnsupportedVersion { version: 3, .. })), "{opened:?}");
}

#[test]
fn reading_corrupt_entry_marks_only_its_group_corrupt() {
    let disk = SimDisk::new(1);
    let log = open_unencrypted(&disk);
    append(&log, A, 1, 40, 200);
    append(&log, B, 1, 2, 200);
    disk.mutate_files(|bytes| {
        let text = b"1/0/7;1/0/7;";
        let offset = bytes.windows(text.len()).position(|window| window == text);
        offset.into_iter().for_each(|offset| bytes[offset] ^= 1);
    });
    let read = block_on(log.read(A, 7..8, 1));
    assert!(matches!(read, Err(Error::Corruption { .. })), "{read:?}");
    let rejected = write_and_wait(&log, |log, done| log.save_vote(A, Bytes::new(), done));
    assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
    append(&log, B, 2, 3, 20);
}

fn mutate(files: &mut Files, rng: &mut TestRng) {
    let pick = rng.below(files.len() as u64) as usize;
    let path = files.keys().nth(pick).expect("a file should exist").clone();
    let bytes = files.get_mut(&path).expect("the file should exist");
    let size = bytes.len() as u64;
    let offset = rng.below(size) as usize;
    let end = (offset + 1 + rng.below(600) as usize).min(bytes.len());
    match rng.below(8) {
        0..3 => bytes[offset] ^= 1 << rng.below(8),
        3 => bytes[offset..end].fill(0),
        4 => bytes[offset..end].iter_mut().for_each(|byte| *byte = rng.below(256) as u8),
        5 => bytes.truncate(offset),
        6 => {
            let from = rng.below(size - (end - offset) as u64 + 1) as usize;
            let (from, to) = (from / 8 * 8, offset / 8 * 8);
            let count = (end - offset).min(bytes.len() - from.max(to));
            bytes.copy_within(from..from + count, to);
        }
        _ => {
            files.remove(&path);
        }
    }
}

/// Random corruption in several places must not cause a panic or yield unwritten entries. The
/// `log_reader` fuzz target checks the same with its own inputs.
#[test]
#[ignore = "slow"]
fn random_corruption_never_yields_unwritten_entries() {
    let (files, _) = sample_log();
    for seed in 0..1500 {
        let (mut files, mut rng) = (files.clone(), TestRng::new(seed));
        for _ in 0..=rng.below(4) {
            if !files.is_empty() {
                mutate(&mut files, &mut rng);
            }
        }
        let disk = SimDisk::with_files(&files, seed);
        let Ok((log, report)) = open(&disk) else {
            panic!("seed {seed}: corruption should not make the open fail");
        };
        for group in log.groups() {
            if report.corrupt_groups.contains_key(&group) {
                continue;
            }
            for actual in read_group(&log, group).expect("readable").entries {
                let original = entry(group, actual.position.term, actual.position.index, 1);
                assert!(actual.payload.starts_with(&original.payload), "seed {seed}: {actual:?}");
            }
        }
        // Reopen the log. Check that the same Raft groups are reported as corrupt as at the first
        // open, and that all other groups are unchanged.
        let states: Vec<_> =
            log.groups().into_iter().map(|group| (group, log.group(group))).collect();
        drop(log);
        let (log, second_report) = open(&disk).expect("reopening should succeed");
        assert!(
            second_report.corrupt_groups.keys().eq(report.corrupt_groups.keys()),
            "seed {seed}: {report:?} {second_report:?}"
        );
        for (group, state) in
            states.into_iter().filter(|(id, _)| !report.corrupt_groups.contains_key(id))
        {
            assert_eq!(log.group(group), state, "seed {seed}");
        }
    }
}

/// Returns segments of random records with valid checksums, as a buggy build might write.
fn random_files(rng: &mut TestRng) -> Files {
    let kinds = [
        RecordKind::Entries,
        RecordKind::Relocated,
        RecordKind::Vote,
        RecordKind::Truncate,
        RecordKind::Purge,
        RecordKind::Drop,
        RecordKind::State,
        RecordKind::Head,
        RecordKind::SyncMark,
    ];
    let number = |rng: &mut TestRng| match rng.below(8) {
        0 => u64::MAX - rng.below(3),
        _ => rng.below(4),
    };
    let mut files = Files::new();
    let mut previous = (0, 0);
    for sequence in 1..=1 + rng.below(3) {
        let mut header = SegmentHeader {
            allocated_bytes: 0,
            sequence,
            epoch: number(rng),
            salt: 3,
            previous_bytes: previous.0,
            previous_crc: previous.1,
            initial_bytes: 64,
        };
        header.initial_bytes += 8 * rng.below(40) as u32;
        let mut bytes = header.encode().to_vec();
        let mut chain = CrcChain::new(&header);
        for _ in 0..rng.below(12) {
            let record = RecordHeader {
                kind: kinds[rng.below(9) as usize],
                group: GroupId(if rng.below(9) == 0 { u32::MAX } else { number(rng) as u32 }),
                record_number: number(rng),
                key_id: 0,
                synced_offset: rng.below(400) as u32,
            };
            let body = random_body(record.kind, rng, number);
            chain.append_record(&mut bytes, record, |out| out.extend_from_slice(&body));
        }
        previous = (bytes.len() as u64, chain.last_crc);
        files.insert(segment_path(Path::new("/log"), sequence), bytes);
    }
    files
}

fn random_body(kind: RecordKind, rng: &mut TestRng, number: fn(&mut TestRng) -> u64) -> Vec<u8> {
    let mut body = Vec::new();
    let position = |rng: &mut TestRng| LogPosition { term: number(rng), index: number(rng) };
    match kind {
        RecordKind::Entries | RecordKind::Relocated => {
            let (first, term) = (number(rng), number(rng));
            let entries: Vec<_> = (0..rng.below(4))
                .map(|step| entry(A, term, first.wrapping_add(step), 10))
                .collect();
            body::encode_entries(&mut body, A, &entries, &Keyring::unencrypted().encryptor());
        }
        RecordKind::Truncate => {
            let last = (rng.below(2) == 0).then(|| position(rng));
            body::encode_truncate(&mut body, last);
        }
        RecordKind::Purge => body::encode_position(&mut body, position(rng)),
        RecordKind::Head => body.extend_from_slice(&number(rng).to_le_bytes()),
        RecordKind::State => {
            let summaries: Vec<_> = (0..rng.below(4))
                .map(|group| GroupSummary {
                    group: group as u32,
                    record_number: number(rng),
                    vote: (rng.below(2) == 0).then(Bytes::new),
                    purged: (rng.below(2) == 0).then(|| position(rng)),
                    last: (rng.below(2) == 0).then(|| position(rng)),
                    first_index: number(rng),
                    entry_count: number(rng),
                    is_corrupt: rng.below(9) == 0,
                })
                .collect();
            body::encode_state(&mut body, number(rng), &summaries);
        }
        RecordKind::Vote | RecordKind::Drop | RecordKind::SyncMark => {
            body.extend_from_slice(b"xyz")
        }
    }
    if rng.below(10) == 0 {
        body.truncate(rng.below(body.len() as u64 + 1) as usize);
    }
    body
}

#[test]
#[ignore = "slow"]
fn random_records_with_valid_checksums_do_not_panic() {
    for seed in 0..4000 {
        let mut rng = TestRng::new(seed);
        let disk = SimDisk::with_files(&random_files(&mut rng), seed);
        let (log, report) = open(&disk).expect("corruption should not make the open fail");
        for group in log.groups() {
            if !report.corrupt_groups.contains_key(&group) {
                read_group(&log, group).expect("an intact group should be readable");
            }
        }
        drop(log);
        // Open the log again, and check that all corrupt groups are still reported as corrupt. The
        // second open may report additional groups, because the segment that the first open added
        // can reveal invalid lengths in the previous segment.
        let (_, second_report) = open(&disk).expect("reopening should succeed");
        let still_corrupt = report
            .corrupt_groups
            .keys()
            .all(|group| second_report.corrupt_groups.contains_key(group));
        assert!(still_corrupt, "seed {seed}: {report:?} {second_report:?}");
    }
}

/// Builds a log segment with three vote records. Different `second` votes of equal length give
/// segments with different contents but the same record offsets.
fn segment_with_votes(second: &[u8]) -> (SegmentHeader, Vec<u8>) {
    let header = SegmentHeader {
        allocated_bytes: 0,
        sequence: 1,
        epoch: 1,
        salt: 7,
        previous_bytes: 0,
        previous_crc: 0,
        initial_bytes: 64,
    };
    let mut bytes = header.encode().to_vec();
    let mut chain = CrcChain::new(&header);
    for (record_number, vote) in [(1, &b"first"[..]), (2, second), (3, b"third")] {
        let record = RecordHeader {
            kind: RecordKind::Vote,
            group: A,
            record_number,
            key_id: 0,
            synced_offset: 64,
        };
        chain.append_record(&mut bytes, record, |out| out.extend_from_slice(vote));
    }
    (header, bytes)
}

#[test]
fn record_from_different_history_breaks_checksum_chain() {
    let (header, current) = segment_with_votes(b"second");
    let (_, other) = segment_with_votes(b"former");
    assert_eq!(scan(&current, &header, current.len()).end, current.len());
    let second = 64 + 48..64 + 96;
    let mut mixed = current.clone();
    mixed[second.clone()].copy_from_slice(&other[second]);
    // Check that the scan detects the record in `mixed` that was copied from the other segment.
    // That record is valid on its own, but the next record stores a different checksum for its
    // predecessor.
    let scanned = scan(&mixed, &header, mixed.len());
    assert_eq!(
        scanned.end,
        64 + 96,
        "the third record should break the checksum chain: {scanned:?}"
    );
}

#[test]
fn complete_record_without_padding_is_not_torn_write() {
    let (header, bytes) = segment_with_votes(b"8 bytes.");
    let second_end = 64 + 96;
    assert!(!scan(&bytes[..second_end], &header, 0).is_torn);
    assert!(scan(&bytes[..second_end + 8], &header, 0).is_torn);
}
