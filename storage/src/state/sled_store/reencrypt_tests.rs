//! Tests that rows are encrypted on disk and are re-encrypted after key rotation.

use super::*;
use crate::{
    MemoryKeyDisk, RetirementProgress,
    state::{journal::Change, value_codec::encryption_key_id},
    test_rng::fill_distinct,
};

const SECRET: &str = "confidential message body";

fn open_keyring(disk: &MemoryKeyDisk) -> Keyring {
    Keyring::open_memory(disk, Box::new(fill_distinct), 0).unwrap()
}

fn open(dir: &Path, keys: &Keyring) -> Arc<SledStore> {
    let (store, outcome) = SledStore::open_encrypted(dir, SledConfig::default(), keys).unwrap();
    assert_eq!(outcome, StateOpenOutcome::Opened);
    store
}

fn rows(range: std::ops::Range<u32>) -> Vec<Change> {
    let row = |row: u32| {
        let value = format!("{SECRET} {row} ").repeat(1 + row as usize % 40);
        (Bytes::from(format!("key {row:05}")), Some(Bytes::from(value)))
    };
    range.map(row).collect()
}

fn all_rows(store: &SledStore) -> Vec<(Bytes, Bytes)> {
    store.scan(b"a", b"z", usize::MAX).unwrap()
}

fn to_rows(changes: Vec<Change>) -> Vec<(Bytes, Bytes)> {
    changes.into_iter().map(|(key, value)| (key, value.unwrap())).collect()
}

fn contains_plaintext(dir: &Path) -> bool {
    let contains =
        |bytes: &[u8]| bytes.windows(SECRET.len()).any(|window| window == SECRET.as_bytes());
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.is_file()).any(|path| contains(&fs::read(path).unwrap()))
}

fn retire_old_keys(keys: &Keyring) -> usize {
    let mut steps = 0;
    while keys.retire_step().unwrap() != RetirementProgress::Complete {
        steps += 1;
    }
    steps
}

#[test]
fn rows_are_encrypted_and_reencrypted_after_rotation() {
    let dir = tempfile::tempdir().unwrap();
    let key_disk = MemoryKeyDisk::new();
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    store.commit(rows(0..1_500)).unwrap();
    assert!(!contains_plaintext(dir.path()));
    for epoch in 1..3 {
        keys.rotate(epoch).unwrap();
        // Write some rows with the new storage key before the older rows are re-encrypted, so that
        // the store holds a mix of both.
        store.commit(rows(1_500..1_500 + epoch as u32)).unwrap();
        assert!(retire_old_keys(&keys) >= 3, "re-encryption should take several steps");
        assert_eq!(key_disk.files().len(), 1);
        assert_eq!(all_rows(&store), to_rows(rows(0..1_500 + epoch as u32)));
    }
    drop(store);
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    assert!(!store.did_full_verification(), "re-encryption should update the index digest");
    assert_eq!(all_rows(&store), to_rows(rows(0..1_502)));
    let first = key_disk.files().into_keys().next().unwrap();
    drop(store);
    key_disk.remove(first);
    let keys = open_keyring(&key_disk);
    // The storage key that encrypts the rows has been deleted. Check that the store treats the
    // database as unreadable and replaces it.
    let (_, outcome) = SledStore::open_encrypted(dir.path(), SledConfig::default(), &keys).unwrap();
    assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
}

#[test]
fn plaintext_rows_are_readable_and_get_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = SledStore::open(dir.path(), SledConfig::default()).unwrap();
    store.commit(rows(0..40)).unwrap();
    drop(store);
    assert!(contains_plaintext(dir.path()));
    let key_disk = MemoryKeyDisk::new();
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    assert_eq!(all_rows(&store), to_rows(rows(0..40)));
    keys.rotate(1).unwrap();
    retire_old_keys(&keys);
    let page = store.with_index(|db| db.page_after(None)).unwrap().unwrap();
    let stored = store.read_raw_page(&page).unwrap().unwrap();
    assert_eq!(encryption_key_id(&page.0, &stored), Ok(keys.status().unwrap().current));
    assert_eq!(all_rows(&store), to_rows(rows(0..40)));
    drop(store);
    let result = SledStore::open(dir.path(), SledConfig::default()).map(|_| ());
    assert!(matches!(result, Err(Error::UnsupportedVersion { .. })), "{result:?}");
}

#[test]
fn failed_store_blocks_key_retirement() {
    let dir = tempfile::tempdir().unwrap();
    let key_disk = MemoryKeyDisk::new();
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    store.commit(rows(0..9)).unwrap();
    keys.rotate(1).unwrap();
    store.enter_fail_safe(&Error::Closed);
    assert!(matches!(keys.retire_step(), Err(Error::FailSafe)));
    assert_eq!(key_disk.files().len(), 2);
    assert_eq!(all_rows(&store), to_rows(rows(0..9)));
}

/// Simulates a crash after the journal write but before sled is updated. Replaying the journal
/// needs no key.
#[test]
fn interrupted_encrypted_commit_is_replayed_on_open() {
    let dir = tempfile::tempdir().unwrap();
    let key_disk = MemoryKeyDisk::new();
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    store.commit(rows(0..2)).unwrap();
    store.write_journal_only(&rows(1..5));
    drop(store);
    assert!(!contains_plaintext(dir.path()));
    let keys = open_keyring(&key_disk);
    let store = open(dir.path(), &keys);
    assert_eq!(all_rows(&store), to_rows(rows(0..5)));
}

#[test]
fn key_rotation_does_not_double_disk_usage() {
    let dir = tempfile::tempdir().unwrap();
    let keys = open_keyring(&MemoryKeyDisk::new());
    let config = SledConfig { value_file_bytes: 20_000, ..SledConfig::default() };
    let (store, _) = SledStore::open_encrypted(dir.path(), config, &keys).unwrap();
    store.commit(rows(0..1_500)).unwrap();
    let before = store.value_log.bytes();
    keys.rotate(1).unwrap();
    retire_old_keys(&keys);
    assert!(store.value_log.bytes() < before + before / 4);
}
