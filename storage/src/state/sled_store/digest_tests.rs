//! Tests of the startup checks: the index digest, and the cases in which all rows are verified.

use std::time::Duration;

use tempfile::TempDir;

use super::{index::SEGMENT_BYTES, *};
use crate::{
    GroupId, RowsWrite,
    state::{group_state::GroupState, journal::JOURNAL_FILE},
    test_rng::TestRng,
};

const ROWS: u32 = 400;

/// Opens the store without background flushes, so that its files change only during a commit.
fn open(dir: &Path) -> (Arc<SledStore>, StateOpenOutcome) {
    let config = SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
    let (store, outcome) = SledStore::open(dir, config).unwrap();
    (Arc::new(store), outcome)
}

/// Sets all rows of one group to `fill`, which rewrites about 20 pages.
fn commit(store: &Arc<SledStore>, fill: u8) {
    let state = GroupState::open(store.clone(), GroupId(3)).unwrap();
    let mut write = state.write();
    (0..ROWS).for_each(|row| write.put(&row.to_be_bytes(), vec![fill; 200].into()));
    let frozen = write.freeze().unwrap();
    drop(write);
    state.commit(frozen).unwrap();
}

fn store_with_rows() -> (TempDir, PathBuf, Arc<SledStore>) {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("state");
    let (store, _) = open(&dir);
    commit(&store, 1);
    (root, dir, store)
}

/// Returns the index entry of the second page, which contains no group metadata row.
fn second_page(store: &SledStore) -> IndexEntry {
    store.with_index(|db| db.page_after(Some(b""))).unwrap().unwrap()
}

/// Commits new rows, and then reverts one index entry as sled does when it skips a write.
fn revert_one_entry(store: &Arc<SledStore>) {
    let (key, old) = second_page(store);
    commit(store, 2);
    store.with_index(|db| db.set_page(&key, Some(&old))).unwrap();
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to.join("blobs")).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

fn all_rows(store: &SledStore) -> Vec<(Bytes, Bytes)> {
    store.scan(b"", &[0xff], usize::MAX).unwrap()
}

fn assert_rebuilt(dir: &Path) {
    let (store, outcome) = open(dir);
    assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
    assert_eq!(all_rows(&store), []);
}

/// Asserts that the next startup verifies all rows, and that the startup after it does not.
fn assert_verified_once(dir: &Path, rows: &[(Bytes, Bytes)]) {
    for is_verified in [true, false] {
        let (store, outcome) = open(dir);
        assert_eq!(outcome, StateOpenOutcome::Opened);
        assert_eq!(store.did_full_verification(), is_verified);
        assert_eq!(all_rows(&store), rows);
    }
}

#[test]
fn open_skips_full_verification_after_stop_or_kill() {
    let (root, stopped, store) = store_with_rows();
    let killed = root.path().join("killed");
    copy_files(&stopped, &killed);
    drop(store);
    for dir in [stopped, killed] {
        for fill in 2..5 {
            let (store, outcome) = open(&dir);
            assert_eq!(outcome, StateOpenOutcome::Opened);
            assert!(!store.did_full_verification());
            commit(&store, fill);
        }
    }
}

#[test]
fn stale_missing_or_extra_index_entry_triggers_rebuild() {
    let corruptions: [fn(&Arc<SledStore>); 3] = [
        revert_one_entry,
        |store| {
            let (key, _) = second_page(store);
            store.with_index(|db| db.set_page(&key, None)).unwrap();
        },
        |store| store.with_index(|db| db.set_page(b"deleted since", Some(b"page"))).unwrap(),
    ];
    for corrupt in corruptions {
        let (_root, dir, store) = store_with_rows();
        corrupt(&store);
        drop(store);
        assert_rebuilt(&dir);
    }
}

#[test]
fn stale_index_entry_is_detected_after_later_commits_and_replay() {
    let (_root, dir, store) = store_with_rows();
    revert_one_entry(&store);
    store.commit(vec![("y".into(), Some("1".into()))]).unwrap();
    store.write_journal_only(&[("z".into(), Some("1".into()))]);
    drop(store);
    assert_rebuilt(&dir);
}

/// An older copy of sled's file is consistent in itself, so only the journal reveals the loss.
#[test]
fn rolled_back_database_is_repaired_from_journal_or_rebuilt() {
    for lost_commits in [1, 2] {
        let (_root, dir, store) = store_with_rows();
        let old = fs::read(&store.path).unwrap();
        (0..lost_commits).for_each(|fill| commit(&store, 2 + fill));
        let rows = all_rows(&store);
        drop(store);
        fs::write(dir.join(DATABASE_FILE), old).unwrap();
        if lost_commits == 1 {
            assert_eq!(all_rows(&open(&dir).0), rows);
        } else {
            assert_rebuilt(&dir);
        }
    }
}

#[test]
fn open_with_missing_or_stale_journal_verifies_all_rows() {
    let (_root, dir, store) = store_with_rows();
    let journal = dir.join(JOURNAL_FILE);
    let old = fs::read(&journal).unwrap();
    commit(&store, 2);
    let rows = all_rows(&store);
    drop(store);
    fs::write(&journal, old).unwrap();
    assert_verified_once(&dir, &rows);
    fs::remove_file(&journal).unwrap();
    assert_verified_once(&dir, &rows);
}

#[test]
fn open_after_failure_verifies_all_rows() {
    let (_root, dir, store) = store_with_rows();
    let rows = all_rows(&store);
    store.mark_failed(&store.corruption_error("found"));
    drop(store);
    assert_verified_once(&dir, &rows);
}

#[test]
fn interrupted_verification_is_repeated_on_next_open() {
    let (_root, dir, store) = store_with_rows();
    revert_one_entry(&store);
    drop(store);
    fs::remove_file(dir.join(JOURNAL_FILE)).unwrap();
    drop(SledStore::open_index(&dir, &SledConfig::default(), &Keyring::unencrypted()).unwrap());
    assert_rebuilt(&dir);
}

/// Rewrites different pages in each commit, until sled's log spans several segments. Returns sled's
/// file as it was after half of the commits.
fn fill_segments(store: &SledStore) -> Vec<u8> {
    let rows = |commit: u8, fill: u8| {
        (0..ROWS)
            .map(move |row| (format!("{commit:02} {row:03}").into(), Some(vec![fill; 200].into())))
    };
    store.commit((0..24).flat_map(|commit| rows(commit, 0)).collect()).unwrap();
    let mut old = Vec::new();
    for commit in 0..24 {
        // Write 1 MB of padding, because the index entries of a commit are small.
        for padding in 0..20 {
            store.put_system(&[9, padding], &[commit; 50_000]).unwrap();
        }
        store.commit(rows(commit, 1).collect()).unwrap();
        if commit == 11 {
            old = fs::read(&store.path).unwrap();
        }
    }
    old
}

/// When sled cannot read part of a segment, it skips the rest of that segment without an error.
/// The rows in this test belong to no group, so only the index digest can reveal the loss.
#[test]
#[ignore = "slow"]
fn corrupt_or_stale_part_of_sled_log_never_yields_wrong_rows() {
    let (root, dir, store) = store_with_rows();
    let old = fill_segments(&store);
    let (rows, intact) = (all_rows(&store), fs::read(&store.path).unwrap());
    drop(store);
    let (mut rng, mut rebuilds) = (TestRng::new(7), 0);
    let multiplier = std::env::var("CORRUPTION_ROUNDS").map_or(1, |text| text.parse().unwrap());
    for round in 0..12 * multiplier {
        let mut content = intact.clone();
        let offset = rng.below(intact.len() as u64 - 512) as usize;
        match round % 3 {
            0 => content[offset] ^= 1 << rng.below(8),
            1 => content[offset..offset + 512].fill(0),
            _ => {
                let start = offset % old.len() / SEGMENT_BYTES * SEGMENT_BYTES;
                let end = (start + SEGMENT_BYTES).min(old.len()).min(content.len());
                content[start..end].copy_from_slice(&old[start..end]);
            }
        }
        let case = tempfile::tempdir_in(root.path()).unwrap();
        let copy = case.path().join("state");
        copy_files(&dir, &copy);
        fs::write(copy.join(DATABASE_FILE), content).unwrap();
        let (store, outcome) = open(&copy);
        let is_rebuilt = outcome != StateOpenOutcome::Opened;
        let expected = if is_rebuilt { &[] } else { &rows[..] };
        assert!(all_rows(&store) == expected, "round {round}: {outcome:?} with wrong rows");
        rebuilds += usize::from(is_rebuilt);
    }
    println!("{rebuilds} rebuilds");
    assert!(rebuilds > 0, "at least one corruption should trigger a rebuild");
}
