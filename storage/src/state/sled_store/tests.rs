//! Tests of the sled store with I/O failures, corrupt files and interrupted commits.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicI32, Ordering},
    },
};

use tempfile::TempDir;

use super::*;
use crate::state::{
    disk_file::DiskFile,
    journal::{Change, JOURNAL_FILE},
    page::MAX_INLINE_BYTES,
    sled_store::commit::COMMIT_STARTED_KEY,
    value_codec::encode_system_value,
};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> Change {
    (bytes(key), Some(bytes(value)))
}

fn open(dir: &TempDir) -> (SledStore, StateOpenOutcome) {
    SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap()
}

fn rows(store: &SledStore) -> Vec<(Bytes, Bytes)> {
    store.scan(b"a", b"z", 99).unwrap()
}

/// A file whose operations fail with the injected `errno` when that is nonzero.
struct FaultyFile {
    inner: Box<dyn DiskFile>,
    write: Arc<AtomicI32>,
    sync: Arc<AtomicI32>,
}

fn check_injected_errno(errno: &AtomicI32) -> io::Result<()> {
    match errno.load(Ordering::SeqCst) {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

impl DiskFile for FaultyFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        check_injected_errno(&self.write)?;
        self.inner.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        check_injected_errno(&self.write)?;
        self.inner.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        check_injected_errno(&self.sync)?;
        self.inner.sync_data()
    }
}

#[derive(Default)]
struct Faults {
    journal_write: Arc<AtomicI32>,
    journal_sync: Arc<AtomicI32>,
    database_sync: Arc<AtomicI32>,
    values_create: Arc<AtomicI32>,
    values_write: Arc<AtomicI32>,
    values_sync: Arc<AtomicI32>,
}

impl Faults {
    fn inject(&self, store: &mut SledStore) {
        let writer = store.writer.get_mut();
        let wrap = |inner, write: &Arc<AtomicI32>, sync: &Arc<AtomicI32>| -> Box<dyn DiskFile> {
            Box::new(FaultyFile { inner, write: write.clone(), sync: sync.clone() })
        };
        let no_fault = Arc::new(AtomicI32::new(0));
        let null = || Box::new(File::open("/dev/null").unwrap());
        let journal = std::mem::replace(&mut writer.journal.file, null());
        writer.journal.file = wrap(journal, &self.journal_write, &self.journal_sync);
        let database = std::mem::replace(&mut writer.database, null());
        writer.database = wrap(database, &no_fault, &self.database_sync);
        let (create, write, sync) =
            (self.values_create.clone(), self.values_write.clone(), self.values_sync.clone());
        writer.files.values.create_file = Box::new(move |path| {
            check_injected_errno(&create)?;
            let inner = Box::new(File::create_new(path)?);
            Ok(Box::new(FaultyFile { inner, write: write.clone(), sync: sync.clone() }))
        });
    }

    fn clear(&self) {
        for errno in [
            &self.journal_write,
            &self.journal_sync,
            &self.database_sync,
            &self.values_create,
            &self.values_write,
            &self.values_sync,
        ] {
            errno.store(0, Ordering::SeqCst);
        }
    }
}

/// Asserts that after `fail`, all commits fail, reads still work, and the failed batch is
/// atomic across a restart.
fn assert_commit_enters_fail_safe(fail: impl Fn(&Faults), expected: &str, is_persisted: bool) {
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = open(&dir);
    let faults = Faults::default();
    faults.inject(&mut store);
    store.commit(vec![put("a", "1"), put("b", "1")]).unwrap();
    fail(&faults);
    let large = "2".repeat(2 * MAX_INLINE_BYTES);
    match store.commit(vec![put("a", "2"), put("c", &large)]) {
        Err(Error::Io { operation, .. }) => assert_eq!(operation, expected),
        other => panic!("{other:?}"),
    }
    assert!(matches!(store.health(), StoreHealth::FailSafe(Error::Io { .. })));
    faults.clear();
    assert!(matches!(store.commit(vec![put("d", "3")]), Err(Error::FailSafe)));
    assert_eq!(store.get(b"b").unwrap(), Some(bytes("1")));
    drop(store);
    let (store, outcome) = open(&dir);
    assert_eq!(outcome, StateOpenOutcome::Opened);
    assert!(matches!(store.health(), StoreHealth::Healthy));
    let before = vec![(bytes("a"), bytes("1")), (bytes("b"), bytes("1"))];
    let after =
        vec![(bytes("a"), bytes("2")), (bytes("b"), bytes("1")), (bytes("c"), bytes(&large))];
    assert_eq!(rows(&store), if is_persisted { after } else { before });
    store.commit(vec![put("d", "3")]).unwrap();
}

const EIO: i32 = 5;
const ENOSPC: i32 = 28;

#[test]
fn enospc_on_journal_write_enters_fail_safe() {
    let fail = |faults: &Faults| faults.journal_write.store(ENOSPC, Ordering::SeqCst);
    assert_commit_enters_fail_safe(fail, "write", false);
}

#[test]
fn journal_sync_failure_enters_fail_safe() {
    // The batch is already in the page cache when the journal sync fails. After a real power
    // loss, the batch might be lost. This test keeps the page cache, so it expects the batch to
    // survive the restart.
    let fail = |faults: &Faults| faults.journal_sync.store(EIO, Ordering::SeqCst);
    assert_commit_enters_fail_safe(fail, "fdatasync", true);
}

#[test]
fn database_sync_failure_enters_fail_safe() {
    let fail = |faults: &Faults| faults.database_sync.store(EIO, Ordering::SeqCst);
    assert_commit_enters_fail_safe(fail, "fdatasync", true);
}

#[test]
fn enospc_on_value_file_enters_fail_safe() {
    let create = |faults: &Faults| faults.values_create.store(ENOSPC, Ordering::SeqCst);
    assert_commit_enters_fail_safe(create, "create", false);
    let write = |faults: &Faults| faults.values_write.store(ENOSPC, Ordering::SeqCst);
    assert_commit_enters_fail_safe(write, "write", false);
}

#[test]
fn value_file_sync_failure_enters_fail_safe() {
    let fail = |faults: &Faults| faults.values_sync.store(EIO, Ordering::SeqCst);
    assert_commit_enters_fail_safe(fail, "fdatasync", false);
}

/// Returns two batches of row changes. The first fills several pages of rows, and the second
/// changes each of those pages.
fn two_commits() -> (Vec<Change>, Vec<Change>) {
    let value = "1".repeat(200);
    let first = (0..80).map(|row| put(&format!("k{row:02}"), &value)).collect();
    let change = |row: usize| match row % 3 {
        0 => put(&format!("k{row:02}"), &"2".repeat(row)),
        1 => (bytes(&format!("k{row:02}")), None),
        _ => put(&format!("k{row:02}+"), &value),
    };
    (first, (0..80).step_by(7).map(change).collect())
}

/// Simulates a crash during a commit, after the journal is written and the first `applied`
/// pages are updated in sled. Returns the database directory and the total number of pages in
/// the commit.
fn interrupt_commit(applied: usize) -> (TempDir, usize) {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    let (first, second) = two_commits();
    store.commit(first).unwrap();
    let entry = store.write_journal_only(&second);
    store.put_system(&COMMIT_STARTED_KEY, &entry.sequence.to_be_bytes()).unwrap();
    for (key, page) in entry.changes.iter().take(applied) {
        store.with_index(|db| db.set_page(key, page.as_deref())).unwrap();
    }
    drop(store);
    (dir, entry.changes.len())
}

#[test]
fn interrupted_commit_is_replayed_on_open() {
    let mut expected = std::collections::BTreeMap::new();
    let (first, second) = two_commits();
    for (key, value) in first.into_iter().chain(second) {
        match value {
            Some(value) => expected.insert(key, value),
            None => expected.remove(&key),
        };
    }
    let expected: Vec<_> = expected.into_iter().collect();
    let pages = interrupt_commit(0).1;
    assert!(pages > 3, "{pages}");
    for applied in 0..=pages {
        let (dir, _) = interrupt_commit(applied);
        for _ in 0..2 {
            let (store, outcome) = open(&dir);
            assert_eq!(outcome, StateOpenOutcome::Opened);
            assert_eq!(rows(&store), expected);
            assert!(!store.did_full_verification());
        }
        let (store, _) = open(&dir);
        store.commit(vec![put("z", "3")]).unwrap();
        drop(store);
        assert_eq!(open(&dir).0.get(b"z").unwrap(), Some(bytes("3")));
    }
}

#[test]
fn torn_journal_of_unapplied_batch_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(vec![put("a", "1")]).unwrap();
    store.write_journal_only(&[put("a", "2")]);
    drop(store);
    flip_bit(&dir.path().join("state").join(JOURNAL_FILE), 30);
    let (store, outcome) = open(&dir);
    assert_eq!(outcome, StateOpenOutcome::Opened);
    assert_eq!(rows(&store), [(bytes("a"), bytes("1"))]);
}

#[test]
fn partial_batch_with_corrupt_journal_triggers_rebuild() {
    let (dir, _) = interrupt_commit(1);
    flip_bit(&dir.path().join("state").join(JOURNAL_FILE), 40);
    let (store, outcome) = open(&dir);
    assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
    assert_eq!(rows(&store), []);
}

#[test]
fn database_that_lost_committed_rows_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let old = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(vec![put("a", "1")]).unwrap();
    drop(store);
    let copy = |name: &str| {
        fs::copy(dir.path().join("state").join(name), old.path().join(name)).unwrap();
    };
    copy(DATABASE_FILE);
    let (store, _) = open(&dir);
    store.commit(vec![put("a", "2")]).unwrap();
    store.commit(vec![put("a", "3")]).unwrap();
    drop(store);
    let state = dir.path().join("state");
    fs::copy(old.path().join(DATABASE_FILE), state.join(DATABASE_FILE)).unwrap();
    for entry in fs::read_dir(&state).unwrap() {
        let path = entry.unwrap().path();
        if path.file_name().unwrap().to_string_lossy().starts_with("snap.") {
            fs::remove_file(path).unwrap();
        }
    }
    let (store, outcome) = open(&dir);
    assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
    assert_eq!(rows(&store), []);
}

fn flip_bit(path: &Path, offset: usize) {
    let mut content = fs::read(path).unwrap();
    content[offset] ^= 4;
    fs::write(path, content).unwrap();
}

#[test]
fn unreadable_database_is_quarantined_and_recreated_empty() {
    let garbage: Vec<u8> =
        (0..200_000_u32).map(|offset| (offset.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    for name in ["db", "conf", "snapshot"] {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        (0..3).for_each(|row| store.commit(vec![put("a", &row.to_string())]).unwrap());
        drop(store);
        drop(open(&dir));
        let state = dir.path().join("state");
        let names = fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path());
        let snapshot = names.into_iter().find(|path| path.to_string_lossy().contains("snap."));
        let path = if name == "snapshot" { snapshot.unwrap() } else { state.join(name) };
        fs::write(&path, &garbage).unwrap();
        let (store, outcome) = open(&dir);
        let StateOpenOutcome::Rebuilt { moved_to } = outcome else {
            panic!("{name}: {outcome:?}");
        };
        assert!(moved_to.join("db").exists());
        assert_eq!(rows(&store), []);
        store.commit(vec![put("a", "new")]).unwrap();
        drop(store);
        let (store, outcome) = open(&dir);
        assert_eq!(outcome, StateOpenOutcome::Opened);
        assert_eq!(rows(&store), [(bytes("a"), bytes("new"))]);
    }
}

#[test]
fn at_most_two_quarantined_databases_are_retained() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..4 {
        drop(open(&dir));
        fs::write(dir.path().join("state/conf"), "garbage of some length").unwrap();
    }
    drop(open(&dir));
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
}

#[test]
fn locked_database_fails_open_and_is_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(vec![put("a", "1")]).unwrap();
    let second = SledStore::open(&dir.path().join("state"), SledConfig::default());
    assert!(matches!(second, Err(Error::Io { operation: "lock", .. })));
    store.commit(vec![put("b", "1")]).unwrap();
    drop(store);
    assert_eq!(rows(&open(&dir).0).len(), 2);
}

#[test]
fn externally_modified_page_is_reported_as_corruption() {
    // In each case, replace a stored page with a different invalid value. Case 0 uses the page
    // of another key, and case 1 uses garbage bytes. Case 2 uses a value that has a valid
    // checksum but is not a page.
    for case in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        let (batch, _) = two_commits();
        store.commit(batch).unwrap();
        let page = |key: Option<&[u8]>| store.with_index(|db| db.page_after(key)).unwrap().unwrap();
        let (first, second) = (page(None), page(Some(b"")));
        let other = encode_system_value(&second.0, b"\x01");
        let stored = [&first.1[..], b"xy", &other][case];
        store.with_index(|db| db.set_page(&second.0, Some(stored))).unwrap();
        assert!(matches!(store.get(&second.0), Err(Error::Corruption { .. })), "case {case}");
        assert!(matches!(store.scan(b"a", b"z", 99), Err(Error::Corruption { .. })));
        assert!(store.get(b"k00").unwrap().is_some());
        // Check that the store rejects writes once it has found the corruption. Writes can
        // succeed again only after the store is reopened and rebuilt.
        assert!(matches!(store.health(), StoreHealth::FailSafe(Error::Corruption { .. })));
        assert!(matches!(store.commit(vec![put("d", "1")]), Err(Error::FailSafe)));
    }
}

#[test]
fn newer_format_version_fails_open_without_quarantine() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.put_system(&VERSION_KEY, &(VERSION + 1).to_be_bytes()).unwrap();
    drop(store);
    let outcome = SledStore::open(&dir.path().join("state"), SledConfig::default());
    assert!(
        matches!(outcome, Err(Error::UnsupportedVersion { version, .. }) if version == VERSION + 1)
    );
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Returns the length of sled's file without its trailing zeros.
fn used_database_bytes(store: &SledStore) -> usize {
    fs::read(&store.path).unwrap().iter().rposition(|byte| *byte != 0).unwrap()
}

#[test]
fn small_writes_do_not_rewrite_adjacent_large_values() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    // Use the same key layout as a real shard, where small rows that change often are sorted
    // directly before large rows. In a shard, the small rows track when messages expire, and
    // the large rows detect duplicate messages.
    let part = |part: u32| (Bytes::from(format!("b {part}")), Some(Bytes::from(vec![1; 50_000])));
    store.commit((0..7).map(part).collect()).unwrap();
    let before = used_database_bytes(&store);
    for commit in 0..40 {
        let row = |row| {
            let value = Bytes::from_static(&[2; 30]);
            (Bytes::from(format!("a {commit:03} {row}")), Some(value))
        };
        store.commit((0..10).map(row).collect()).unwrap();
    }
    let bytes = used_database_bytes(&store) - before;
    // Check that sled writes less than 1 MB for the 40 commits. They contain only 400 rows of
    // 40 bytes, plus two metadata rows per commit. If the neighboring large values were stored
    // in sled too, sled would write about 14 MB.
    assert!(bytes < 1_000_000, "{bytes} bytes");
}
