//! Compares a small log's bytes with the example in `docs/reference/log-format.md`.
//!
//! Changing these bytes changes the format. That requires a new version, and old versions must stay
//! readable.

use std::{path::Path, sync::Arc};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{config, keys, read_all_groups, write_and_wait},
};
use crate::{
    Error, GroupId, Keyring, LogEntry, LogPosition, LogStore, MemoryKeyDisk, RecoveryReport,
    SegmentLog,
    log::{
        format::{CrcChain, Record, RecordHeader, RecordKind, SegmentHeader, decode_record},
        segment::segment_path,
    },
};

/// The format reference, which contains hex dumps of the example log.
const REFERENCE: &str = include_str!("../../../../docs/reference/log-format.md");

fn hex(bytes: &[u8]) -> String {
    let rows = bytes.chunks(16).enumerate().map(|(row, bytes)| {
        let digits: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{:04x}  {}\n", row * 16, digits.join(" "))
    });
    rows.collect()
}

fn open(disk: &SimDisk, key_disk: &MemoryKeyDisk) -> (SegmentLog, RecoveryReport) {
    let mut config = config(Path::new("/log"));
    config.keys = keys(key_disk, 7);
    SegmentLog::open_with_disk(Arc::new(disk.clone()), config).expect("opening should succeed")
}

fn small_log(key_disk: &MemoryKeyDisk) -> SimDisk {
    let disk = SimDisk::new(1);
    let (log, _) = open(&disk, key_disk);
    let group = GroupId(5);
    let vote = Bytes::from_static(b"vote");
    write_and_wait(&log, |log, done| log.save_vote(group, vote, done))
        .expect("the write should succeed");
    let payloads = [&b"first"[..], b"second"];
    let entries = payloads.iter().zip(1..).map(|(payload, index)| LogEntry {
        position: LogPosition { term: 3, index },
        payload: Bytes::from_static(payload),
    });
    let entries = entries.collect();
    write_and_wait(&log, |log, done| log.append(group, entries, done))
        .expect("the write should succeed");
    disk
}

#[test]
fn small_log_matches_documented_format() {
    let disk = small_log(&MemoryKeyDisk::new());
    let mut bytes = disk.contents()[&segment_path(Path::new("/log"), 1)].clone();
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last / 8 * 8 + 8);
    bytes.truncate(end);
    let header = SegmentHeader::decode(&bytes).expect("the header should be valid");
    let mut normalized = header.encode().to_vec();
    let (mut chain, mut offset) = (CrcChain::new(&header), 64);
    // Remove the sync mark records before comparing with the documentation, because their number
    // depends on thread timing. Then recompute the chained checksums of the remaining records.
    while let Some(Record { header, body, next_offset, .. }) =
        decode_record(&bytes, offset, chain.seed)
    {
        offset = next_offset;
        if header.kind != RecordKind::SyncMark {
            let header = RecordHeader { synced_offset: normalized.len() as u32, ..header };
            chain.append_record(&mut normalized, header, |out| out.extend_from_slice(body));
        }
    }
    let hex = hex(&normalized);
    assert!(REFERENCE.contains(&hex), "log-format.md should contain these bytes:\n{hex}");
}

fn documented_bytes() -> Vec<u8> {
    let block = REFERENCE.split("```hex\n").nth(1).and_then(|rest| rest.split("```").next());
    let rows = block.expect("log-format.md should contain a hex block").lines();
    let digits = rows.flat_map(|row| row.split_whitespace().skip(1));
    digits
        .map(|byte| u8::from_str_radix(byte, 16).expect("each value should be a hex byte"))
        .collect()
}

#[test]
fn documented_log_is_readable() {
    let key_disk = MemoryKeyDisk::new();
    let disk = small_log(&key_disk);
    disk.power_cut();
    let expected = read_all_groups(&open(&disk, &key_disk).0);
    let path = segment_path(Path::new("/log"), 1);
    // Pad the documented bytes with zeros, because the documentation omits the segment's unused
    // preallocated space.
    let mut bytes = documented_bytes();
    bytes.resize(16 << 10, 0);
    let disk = SimDisk::with_files(&[(path, bytes)].into(), 1);
    let (log, report) = open(&disk, &key_disk);
    assert!(report.corruptions.is_empty() && report.torn_write.is_none(), "{report:?}");
    assert_eq!(read_all_groups(&log), expected);
    assert_eq!(log.group(GroupId(5)).last, Some(LogPosition { term: 3, index: 2 }));
}

#[test]
fn payloads_are_encrypted_and_unreadable_without_key() {
    let key_disk = MemoryKeyDisk::new();
    let disk = small_log(&key_disk);
    for bytes in disk.contents().values() {
        assert!(![&b"first"[..], b"second"].iter().any(|text| contains(bytes, text)));
    }
    disk.power_cut();
    let mut config = config(Path::new("/log"));
    config.keys = keys(&MemoryKeyDisk::new(), 9);
    let rejected = SegmentLog::open_with_disk(Arc::new(disk.clone()), config.clone()).map(|_| ());
    assert!(
        matches!(rejected, Err(Error::KeysMissing { .. })),
        "the open should fail instead of marking groups corrupt: {rejected:?}"
    );
    config.keys = Keyring::unencrypted();
    let rejected = SegmentLog::open_with_disk(Arc::new(disk.clone()), config).map(|_| ());
    assert!(matches!(rejected, Err(Error::KeysMissing { .. })), "{rejected:?}");
    // Check that the log opens if its original storage key is available. Open a copy of the disk,
    // because compaction could re-encrypt the entries, and the check below needs them to use the
    // original key.
    let copy = SimDisk::with_files(&disk.contents(), 1);
    assert!(open(&copy, &key_disk).1.corrupt_groups.is_empty());

    disk.power_cut();
    let lost_key =
        key_disk.files().into_keys().next().expect("the key that encrypted the log should exist");
    key_disk.remove(lost_key);
    let (log, report) = open(&disk, &key_disk);
    assert_eq!(report.corrupt_groups.into_keys().collect::<Vec<_>>(), [GroupId(5)]);
    let rejected = write_and_wait(&log, |log, done| log.save_vote(GroupId(5), Bytes::new(), done));
    assert!(matches!(rejected, Err(Error::Corruption { .. })), "{rejected:?}");
}

#[test]
fn checksum_seed_depends_on_salt() {
    let header = |salt| SegmentHeader {
        version: 2,
        allocated_bytes: 0,
        sequence: 1,
        epoch: 1,
        salt,
        previous_bytes: 0,
        previous_crc: 0,
        initial_bytes: 120,
    };
    assert_ne!(header(1).seed(), header(2).seed());
}

fn contains(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window == text)
}
