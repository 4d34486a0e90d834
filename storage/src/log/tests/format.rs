//! Compares a small log's bytes with a recorded example.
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
    Error, GroupId, LogEntry, LogPosition, LogStore, MemoryKeyDisk, RecoveryReport, SegmentLog,
    log::{
        format::{CrcChain, Record, RecordHeader, RecordKind, SegmentHeader, decode_record},
        segment::segment_path,
    },
};

/// A hex dump of the log that [`small_log`] writes.
const EXAMPLE: &str = "\
0000  48 47 53 45 47 4c 4f 47 02 00 00 00 00 40 00 00
0010  01 00 00 00 00 00 00 00 01 00 00 00 00 00 00 00
0020  ed 5e 00 00 00 00 00 00 00 00 00 00 00 00 00 00
0030  00 00 00 00 78 00 00 00 00 00 00 00 ab 68 e2 d7
0040  e3 2f b0 e6 0c 00 00 00 07 00 00 00 ff ff ff ff
0050  00 00 00 00 00 00 00 00 00 00 00 00 40 00 00 00
0060  ab 68 e2 d7 c6 ba d4 66 01 00 00 00 00 00 00 00
0070  00 00 00 00 00 00 00 00 e3 2f b0 e6 04 00 00 00
0080  03 00 00 00 05 00 00 00 01 00 00 00 00 00 00 00
0090  00 00 00 00 78 00 00 00 c6 ba d4 66 c6 23 f8 bb
00a0  76 6f 74 65 00 00 00 00 e3 2f b0 e6 73 00 00 00
00b0  01 00 00 00 05 00 00 00 02 00 00 00 00 00 00 00
00c0  08 07 07 07 a8 00 00 00 c6 23 f8 bb 25 ab 80 85
00d0  01 00 00 00 00 00 00 00 02 00 00 00 00 00 00 00
00e0  03 00 00 00 00 00 00 00 1d 00 00 00 08 07 07 07
00f0  11 bf bf 97 00 00 00 00 00 00 00 00 07 b1 d6 c1
0100  8f 21 4e 21 c1 56 ed 79 7e 80 38 3f cd 8d e7 4a
0110  b8 03 00 00 00 00 00 00 00 1e 00 00 00 08 07 07
0120  07 03 d1 bd d6 01 00 00 00 00 00 00 00 4c ff 10
0130  a5 6a ca 76 5e 92 8e d8 2e ae 7a 6b 7b 9c 55 f1
0140  40 e2 54 00 00 00 00 00
";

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
fn small_log_matches_example() {
    let disk = small_log(&MemoryKeyDisk::new());
    let mut bytes = disk.contents()[&segment_path(Path::new("/log"), 1)].clone();
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last / 8 * 8 + 8);
    bytes.truncate(end);
    let header = SegmentHeader::decode(&bytes).expect("the header should be valid");
    let mut normalized = header.encode().to_vec();
    let (mut chain, mut offset) = (CrcChain::new(&header), 64);
    // Remove the sync mark records before comparing with the example, because their number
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
    assert_eq!(hex(&normalized), EXAMPLE);
}

fn example_bytes() -> Vec<u8> {
    let digits = EXAMPLE.lines().flat_map(|row| row.split_whitespace().skip(1));
    digits
        .map(|byte| u8::from_str_radix(byte, 16).expect("each value should be a hex byte"))
        .collect()
}

#[test]
fn example_log_is_readable() {
    let key_disk = MemoryKeyDisk::new();
    let disk = small_log(&key_disk);
    disk.power_cut();
    let expected = read_all_groups(&open(&disk, &key_disk).0);
    let path = segment_path(Path::new("/log"), 1);
    // Pad the example with zeros, because it omits the segment's unused preallocated space.
    let mut bytes = example_bytes();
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
