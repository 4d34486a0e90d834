//! Tests of key rotation in the log. Live entries are re-encrypted, purged entries become
//! unreadable, and a power loss during rotation loses nothing.

use std::{path::Path, sync::Arc};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{TIMEOUT, config, entry, open_unencrypted, read_all_groups, write_and_wait},
};
use crate::{
    Error, GroupId, Keyring, LogPosition, MemoryKeyDisk, RetirementProgress,
    log::{
        SegmentLog,
        clock::now,
        format::{
            RECORD_HEADER_BYTES, SegmentHeader,
            body::{decode_entry_headers, decrypt_entry},
        },
        recovery::scan::{ScanItem, scan},
    },
    test_rng::{TestRng, fill_distinct},
};

const A: GroupId = GroupId(1);
const B: GroupId = GroupId(2);

fn open_keyring(disk: &MemoryKeyDisk) -> Keyring {
    Keyring::open_memory(disk, Box::new(fill_distinct), 0).expect("opening should succeed")
}

fn open(disk: &SimDisk, keys: &Keyring) -> SegmentLog {
    let mut config = config(Path::new("/log"));
    config.keys = keys.clone();
    let (log, report) =
        SegmentLog::open_with_disk(Arc::new(disk.clone()), config).expect("opening should succeed");
    assert!(report.corrupt_groups.is_empty(), "{report:?}");
    log
}

fn append(log: &SegmentLog, group: GroupId, indexes: std::ops::Range<u64>) {
    let entries = indexes.map(|index| entry(group, 1, index, 300)).collect();
    write_and_wait(log, |log, done| log.append(group, entries, done))
        .expect("the write should succeed");
}

/// Retires all old storage keys and returns how many were destroyed. While re-encryption is
/// running, this saves a vote in order to wait for the log's writer thread to make progress.
fn retire_old_keys(log: &SegmentLog, keys: &Keyring) -> Result<usize, Error> {
    let mut destroyed = 0;
    loop {
        match keys.retire_step()? {
            RetirementProgress::Complete => return Ok(destroyed),
            RetirementProgress::Destroyed(keys) => destroyed += keys,
            RetirementProgress::Reencrypted(_) | RetirementProgress::Waiting => {
                let vote = Bytes::from_static(b"vote");
                write_and_wait(log, |log, done| log.save_vote(B, vote, done))?;
            }
        }
    }
}

/// Counts the entries on disk, including dead ones, that `keys` can decrypt.
fn count_decryptable(disk: &SimDisk, keys: &Keyring) -> usize {
    let mut count = 0;
    let files = disk.contents().into_iter();
    let segments =
        files.filter(|(path, _)| path.extension().is_some_and(|extension| extension == "log"));
    for (_, mut bytes) in segments {
        let header = SegmentHeader::decode(&bytes).expect("a segment should exist");
        let copy = bytes.clone();
        for item in scan(&copy, &header, 0).items {
            let ScanItem::Record(offset, record) = item else { continue };
            let headers = decode_entry_headers(record.body).filter(|_| record.header.key_id != 0);
            for entry_header in headers.into_iter().flatten() {
                let offset = offset + RECORD_HEADER_BYTES + entry_header.offset;
                let group = record.header.group;
                let decrypted =
                    decrypt_entry(&mut bytes, offset, group, entry_header.position, &keys.view());
                count += usize::from(decrypted.is_some());
            }
        }
    }
    count
}

#[test]
fn idle_log_reencrypts_its_entries_without_further_writes() {
    let (disk, key_disk) = (SimDisk::new(1), MemoryKeyDisk::new());
    let keys = open_keyring(&key_disk);
    let log = open(&disk, &keys);
    append(&log, A, 1..30);
    keys.rotate(1).expect("key rotation should succeed");
    let deadline = now() + TIMEOUT;
    while !matches!(keys.retire_step().expect("retired"), RetirementProgress::Complete) {
        assert!(now() < deadline, "the old key is still in use");
        std::thread::yield_now();
    }
}

#[test]
fn rotation_reencrypts_live_entries_and_makes_purged_ones_unreadable() {
    let (disk, key_disk) = (SimDisk::new(1), MemoryKeyDisk::new());
    let keys = open_keyring(&key_disk);
    let log = open(&disk, &keys);
    append(&log, A, 1..30);
    append(&log, B, 1..30);
    append(&log, A, 30..60);
    let up_to = LogPosition { term: 1, index: 50 };
    write_and_wait(&log, |log, done| log.purge(A, up_to, done)).expect("the write should succeed");
    let copy = disk.contents();
    assert!(count_decryptable(&disk, &keys) >= 9 + 29);
    keys.rotate(1).expect("key rotation should succeed");
    assert_eq!(retire_old_keys(&log, &keys).expect("retired"), 1);
    assert_eq!(key_disk.files().len(), 1);

    let current = read_all_groups(&log);
    assert_eq!((current[&A].entries.len(), current[&B].entries.len()), (9, 29));
    assert_eq!(
        count_decryptable(&disk, &keys),
        9 + 29,
        "only one copy of each live entry should decrypt"
    );
    let stolen = SimDisk::with_files(&copy, 3);
    assert_eq!(
        count_decryptable(&stolen, &keys),
        0,
        "a copy made before the rotation should not decrypt"
    );
    drop(log);
    disk.power_cut();
    assert_eq!(read_all_groups(&open(&disk, &open_keyring(&key_disk))), current);
}

#[test]
fn first_rotation_encrypts_unencrypted_log() {
    let (disk, key_disk) = (SimDisk::new(1), MemoryKeyDisk::new());
    let log = open_unencrypted(&disk);
    append(&log, A, 1..20);
    let before = read_all_groups(&log);
    drop(log);
    let keys = open_keyring(&key_disk);
    let log = open(&disk, &keys);
    assert_eq!(read_all_groups(&log), before);
    assert_eq!(count_decryptable(&disk, &keys), 0);
    keys.rotate(1).expect("key rotation should succeed");
    retire_old_keys(&log, &keys).expect("key retirement should succeed");
    assert_eq!(count_decryptable(&disk, &keys), 19);
    let mut current = read_all_groups(&log);
    current.remove(&B);
    assert_eq!(current, before);
}

/// Cuts power to the log disk or the key disk at a random point during key rotation.
#[test]
fn power_loss_during_key_rotation_loses_no_entries() {
    let mut interrupted = 0;
    for seed in 0..60 {
        let mut rng = TestRng::new(seed);
        let (disk, key_disk) = (SimDisk::new(seed), MemoryKeyDisk::new());
        let mut keys = open_keyring(&key_disk);
        let mut log = open(&disk, &keys);
        let mut next = 1;
        for restart in 0..4 {
            let count = 5 + rng.below(30);
            append(&log, A, next..next + count);
            next += count;
            let purged = LogPosition { term: 1, index: next - 1 - rng.below(count) };
            write_and_wait(&log, |log, done| log.purge(A, purged, done))
                .expect("the write should succeed");
            let expected = read_all_groups(&log).remove(&A).expect("the group should exist");
            match rng.below(2) {
                0 => disk.crash_after(rng.below(25)),
                _ => key_disk.power_off_after(rng.below(5) as usize),
            }
            let done = keys.rotate(restart).and_then(|()| retire_old_keys(&log, &keys).map(drop));
            interrupted += usize::from(done.is_err());
            drop(log);
            disk.clear_faults();
            disk.power_cut();
            key_disk.power_on();
            keys = open_keyring(&key_disk);
            log = open(&disk, &keys);
            let actual = read_all_groups(&log).remove(&A).expect("the group should exist");
            assert_eq!(actual, expected, "seed {seed}, restart {restart}");
        }
    }
    assert!(interrupted > 60, "only {interrupted} of 240 rotations were interrupted");
}
