//! Tests of value files: storing large values, deleting unreferenced files, and detecting missing
//! or corrupt ones.

use std::{collections::BTreeMap, thread};

use tempfile::TempDir;

use super::*;
use crate::{
    GroupId, RowsRead, RowsWrite,
    state::{
        group_state::GroupState,
        journal::Change,
        page::{MAX_INLINE_BYTES, PageValue},
        sled_store::commit::COMMIT_STARTED_KEY,
    },
};

const LARGE_VALUE_BYTES: usize = 9_000;
/// A small value file size, so that each file holds only a few values.
const FILE_BYTES: u64 = 20_000;

fn open(dir: &TempDir) -> (SledStore, StateOpenOutcome) {
    let (mut store, outcome) =
        SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap();
    let files = &mut store.writer.get_mut().files;
    (files.values.max_file_bytes, files.pages.max_file_bytes) = (FILE_BYTES, FILE_BYTES);
    (store, outcome)
}

fn put(key: &str, fill: u8, bytes: usize) -> Change {
    (key.to_owned().into(), Some(vec![fill; bytes].into()))
}

fn delete(key: &str) -> Change {
    (key.to_owned().into(), None)
}

fn value(fill: u8, bytes: usize) -> Option<Bytes> {
    Some(vec![fill; bytes].into())
}

fn rows(store: &SledStore) -> Vec<(Bytes, Bytes)> {
    store.scan(b"a", b"z", usize::MAX).unwrap()
}

fn files(store: &SledStore) -> usize {
    let names = fs::read_dir(&store.dir).unwrap().map(|entry| entry.unwrap().file_name());
    names.filter(|name| name.to_string_lossy().starts_with("values.")).count()
}

/// Counts the rows whose value is stored in a separate file instead of in the row's page.
fn count_external_values(store: &SledStore) -> usize {
    let mut reader = PageReader::new(store);
    let (mut count, mut last) = (0, None);
    while let Some(found) = reader.page_after(last.as_deref()).unwrap() {
        let page = found.encoded().decode().unwrap();
        count += page.rows().filter(|(_, entry)| matches!(entry, PageValue::External(_))).count();
        last = Some(found.key().to_vec());
    }
    count
}

/// Asserts that the store's counts of used bytes per value file are correct, by counting them again
/// from all pages of rows.
fn assert_usage_consistent(store: &SledStore) {
    let counted = store.recompute_usage().unwrap();
    assert_eq!(store.writer.lock().files.usage, Some(counted));
}

#[test]
fn values_move_between_page_and_value_log_by_size() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    let sizes = [0, 1, MAX_INLINE_BYTES - 1, MAX_INLINE_BYTES, MAX_INLINE_BYTES + 1, 60_000];
    for (fill, size) in (0..).zip(sizes.into_iter().chain(sizes.into_iter().rev())) {
        store.commit(vec![put("a", 0, 2), put("k", fill, size)]).unwrap();
        assert_eq!(store.get(b"k").unwrap(), value(fill, size));
        assert_eq!(rows(&store).last().unwrap(), &("k".into(), value(fill, size).unwrap()));
        assert_eq!(store.keys(b"a", b"z", 9).unwrap(), ["a", "k"]);
        assert_eq!(count_external_values(&store), usize::from(size > MAX_INLINE_BYTES), "{size}");
        assert_usage_consistent(&store);
    }
    store.commit(vec![put("k", 1, LARGE_VALUE_BYTES)]).unwrap();
    store.commit(vec![delete("k")]).unwrap();
    assert_eq!((store.get(b"k").unwrap(), count_external_values(&store)), (None, 0));
}

#[test]
fn value_file_is_deleted_with_last_reference() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    for fill in 0..6 {
        store.commit(vec![put(&format!("k{fill}"), fill, LARGE_VALUE_BYTES)]).unwrap();
    }
    assert_eq!(files(&store), 2, "each file should hold three values");
    store.commit(vec![delete("k0"), delete("k1")]).unwrap();
    assert_eq!(files(&store), 2);
    store.commit(vec![put("k2", 9, 1)]).unwrap();
    assert_eq!(files(&store), 1);
    // Delete all values in the value file that is currently being written. That file must be kept,
    // even though nothing in it is used.
    store.commit((3..6).map(|row| delete(&format!("k{row}"))).collect()).unwrap();
    assert_eq!((files(&store), store.disk_bytes() > 0), (1, true));
    assert_usage_consistent(&store);
    drop(store);
    let (store, _) = open(&dir);
    store.commit(vec![put("k2", 8, 1)]).unwrap();
    assert_eq!(files(&store), 0);
}

/// A small seeded random number generator for reproducible tests.
struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }
}

#[test]
fn rows_match_model_during_value_log_gc() {
    let dir = tempfile::tempdir().unwrap();
    let mut model = BTreeMap::new();
    let mut rng = TestRng(7);
    let (mut peak_bytes, mut removed_files) = (0, 0);
    for run in 0..6 {
        let (store, outcome) = open(&dir);
        assert_eq!(outcome, StateOpenOutcome::Opened, "run {run}");
        assert!(
            store.writer.lock().files.usage.is_some(),
            "usage should be loaded without a recount"
        );
        for commit in 0..60 {
            let change = |rng: &mut TestRng| {
                let key = Bytes::from(format!("k{:03}", rng.next_below(120)));
                let bytes = rng.next_below(4_000) as usize;
                (key, (rng.next_below(3) > 0).then(|| Bytes::from(vec![commit; bytes])))
            };
            let batch: Vec<Change> =
                (0..1 + rng.next_below(20)).map(|_| change(&mut rng)).collect();
            for (key, value) in &batch {
                match value {
                    Some(value) => model.insert(key.clone(), value.clone()),
                    None => model.remove(key),
                };
            }
            let before = store.value_log.file_sizes();
            store.commit(batch).unwrap();
            let expected: Vec<_> = model.clone().into_iter().collect();
            assert_eq!(rows(&store), expected, "run {run}, commit {commit}");
            assert_usage_consistent(&store);
            let after = store.value_log.file_sizes();
            removed_files += before.keys().filter(|file_id| !after.contains_key(file_id)).count();
            peak_bytes = peak_bytes.max(store.value_log.bytes());
        }
        assert!(matches!(store.health(), StoreHealth::Healthy));
    }
    assert!(removed_files > 100, "only {removed_files} files were deleted");
    // Check that garbage collection keeps the disk usage low. The limit allows for three things:
    // about 160 KB of used data, the same amount of garbage, and the files that are being written.
    assert!(peak_bytes < 20 * FILE_BYTES, "{peak_bytes} bytes");
}

/// Returns row changes that fill nine value files. Each file gets one small value and one large
/// value that takes up most of the file.
fn scattered_rows() -> Vec<Change> {
    let row = |row| [put(&format!("a{row}"), row, 2_000), put(&format!("a{row}b"), row, 18_000)];
    (0..9).flat_map(row).collect()
}

#[test]
#[ignore = "slow"]
fn reads_succeed_during_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(scattered_rows()).unwrap();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while !is_done.load(Ordering::Relaxed) || reads == 0 {
                for row in 0..9 {
                    let found = store.get(format!("a{row}").as_bytes()).unwrap();
                    assert_eq!(found, value(row, 2_000));
                }
                assert!(store.scan(b"a", b"b", 99).unwrap().len() >= 9);
                reads += 1;
            }
        });
        for _ in 0..30 {
            store.commit(scattered_rows()).unwrap();
            store.commit((0..9).map(|row| delete(&format!("a{row}b"))).collect()).unwrap();
            let before = files(&store);
            // Make nine small commits to trigger compaction, because each commit compacts at most
            // one value file.
            (0..9).for_each(|fill| store.commit(vec![put("b", fill, 1)]).unwrap());
            assert!(
                before > files(&store) + 3,
                "compaction should delete files: {before} before, {} after",
                files(&store)
            );
        }
        is_done.store(true, Ordering::Relaxed);
        reader.join().unwrap();
    });
    assert_eq!(count_external_values(&store), 9);
}

#[test]
fn small_value_files_are_merged() {
    let dir = tempfile::tempdir().unwrap();
    for run in 0..30_u8 {
        let (store, _) = open(&dir);
        store.commit(vec![put(&format!("k{run:02}"), run, 300)]).unwrap();
        assert!(files(&store) <= 12, "{} files in run {run}", files(&store));
        assert_eq!(rows(&store).len(), usize::from(run) + 1);
        assert_usage_consistent(&store);
    }
}

/// Returns a store whose second commit was interrupted after the journal write, before any page
/// update.
fn interrupt_commit() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store
        .commit(vec![
            put("a", 1, LARGE_VALUE_BYTES),
            put("b", 1, 1),
            put("d", 1, LARGE_VALUE_BYTES),
        ])
        .unwrap();
    let batch = [
        put("a", 2, 1),
        put("b", 2, LARGE_VALUE_BYTES),
        put("c", 2, LARGE_VALUE_BYTES),
        delete("d"),
    ];
    let entry = store.write_journal_only(&batch);
    store.put_system(&COMMIT_STARTED_KEY, &entry.sequence.to_be_bytes()).unwrap();
    dir
}

#[test]
fn interrupted_commit_is_replayed_and_usage_recomputed() {
    let dir = interrupt_commit();
    let after = vec![
        ("a".into(), value(2, 1).unwrap()),
        ("b".into(), value(2, LARGE_VALUE_BYTES).unwrap()),
        ("c".into(), value(2, LARGE_VALUE_BYTES).unwrap()),
    ];
    let (store, outcome) = open(&dir);
    assert_eq!((outcome, rows(&store)), (StateOpenOutcome::Opened, after));
    assert_eq!(store.writer.lock().files.usage, None);
    store.commit(vec![put("e", 1, LARGE_VALUE_BYTES)]).unwrap();
    assert_usage_consistent(&store);
    assert_eq!((count_external_values(&store), rows(&store).len()), (3, 4));
    assert!(matches!(store.health(), StoreHealth::Healthy));
}

#[test]
fn orphaned_value_file_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(vec![put("a", 1, LARGE_VALUE_BYTES)]).unwrap();
    // Simulate a crash after writing values but before writing the journal.
    store.build_pages(&[put("b", 1, 60_000)]);
    fs::write(store.dir.join("values.000000ff"), b"torn").unwrap();
    drop(store);
    let (store, outcome) = open(&dir);
    assert_eq!((outcome, files(&store)), (StateOpenOutcome::Opened, 2));
    store.commit(vec![put("c", 1, 1)]).unwrap();
    assert_eq!((files(&store), rows(&store).len()), (1, 2));
}

/// Opens a group on the store, so that a full verification can check its rows against the group's
/// digest.
fn open_group(store: SledStore) -> (Arc<SledStore>, GroupState) {
    let store = Arc::new(store);
    (store.clone(), GroupState::open(store, GroupId(3)).unwrap())
}

#[test]
fn missing_truncated_or_corrupt_value_file_triggers_rebuild() {
    let corruptions: [fn(&Path); 3] = [
        |path| fs::remove_file(path).unwrap(),
        |path| File::options().write(true).open(path).unwrap().set_len(5_000).unwrap(),
        |path| {
            let mut content = fs::read(path).unwrap();
            content[5_000] ^= 1;
            fs::write(path, content).unwrap();
        },
    ];
    for (case, corrupt) in corruptions.iter().enumerate() {
        let dir = tempfile::tempdir().unwrap();
        let (store, state) = open_group(open(&dir).0);
        let mut write = state.write();
        write.put(b"a", vec![1; LARGE_VALUE_BYTES].into());
        write.put(b"b", vec![1].into());
        let frozen = write.freeze().unwrap();
        drop(write);
        state.commit(frozen).unwrap();
        let path = store.dir.join("values.00000001");
        drop((store, state));
        corrupt(&path);
        let (mut store, mut outcome) = open(&dir);
        // Case 0 deletes a value file. The store detects this when it opens, because it records
        // which files are in use. In the other cases, the store detects the corruption only when it
        // reads the value, so read the value first.
        if case > 0 {
            assert_eq!(outcome, StateOpenOutcome::Opened);
            let (failed, state) = open_group(store);
            assert_eq!(state.read().get(b"b").unwrap(), value(1, 1));
            assert!(matches!(state.read().get(b"a"), Err(Error::Corruption { .. })), "case {case}");
            assert!(matches!(failed.health(), StoreHealth::FailSafe(Error::Corruption { .. })));
            assert!(matches!(failed.commit(vec![put("d", 1, 1)]), Err(Error::FailSafe)));
            drop((failed, state));
            (store, outcome) = open(&dir);
        }
        assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "case {case}: {outcome:?}");
        assert!(rows(&store).is_empty() && files(&store) == 0);
    }
}

#[test]
fn value_file_with_corrupt_record_is_not_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    store.commit(scattered_rows()).unwrap();
    for file_id in 1..=9 {
        let path = store.dir.join(format!("values.{file_id:08x}"));
        let mut content = fs::read(&path).unwrap();
        content[20] ^= 1;
        fs::write(&path, content).unwrap();
    }
    // Delete the large values, so that the store tries to compact one of the corrupt value files.
    store.commit((0..9).map(|row| delete(&format!("a{row}b"))).collect()).unwrap();
    assert!(matches!(store.health(), StoreHealth::FailSafe(Error::Corruption { .. })));
    assert_eq!(files(&store), 10);
}

#[test]
fn garbage_limit_frees_space_without_further_commits() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = open(&dir);
    let keys = || (0..90).map(|number| format!("k{number:02}"));
    store.commit(keys().map(|key| put(&key, 1, LARGE_VALUE_BYTES)).collect()).unwrap();
    store.commit(keys().step_by(3).map(|key| delete(&key)).collect()).unwrap();
    let bytes_with_limit = |limit| {
        (0..30).for_each(|_| store.limit_garbage(limit));
        store.value_log.bytes() as usize
    };
    assert!(bytes_with_limit(u64::MAX) > 90 * LARGE_VALUE_BYTES);
    assert!(bytes_with_limit(0) < 77 * LARGE_VALUE_BYTES);
    assert_eq!(rows(&store).len(), 60);
    assert_usage_consistent(&store);
}
