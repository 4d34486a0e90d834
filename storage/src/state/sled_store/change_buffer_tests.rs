//! Tests of the change buffer, with commits that change a few rows in each of many pages.

use std::collections::BTreeMap;

use tempfile::TempDir;

use super::{commit::COMMIT_STARTED_KEY, *};
use crate::{
    GroupId, GroupState, MemoryKeyDisk, RetirementProgress, RowsRead, RowsWrite,
    state::journal::Change,
    test_rng::{TestRng, fill_distinct},
};

/// Enough rows for about 100 pages.
const ROWS: u64 = 8_000;
/// The capacity of the change buffer, which is about a quarter of the size of the pages.
const CAPACITY: usize = 100_000;

/// A store and the rows that it should have.
struct Fixture {
    store: Arc<SledStore>,
    dir: TempDir,
    key_disk: MemoryKeyDisk,
    keys: Keyring,
    config: SledConfig,
    model: BTreeMap<Bytes, Bytes>,
    rng: TestRng,
}

fn key(number: u64) -> Bytes {
    format!("key {number:05}").into()
}

/// Returns a batch that fills an empty store.
pub(super) fn initial_rows() -> Vec<Change> {
    (0..ROWS).map(|row| (key(row), Some(vec![0; 40].into()))).collect()
}

/// Returns changes to about two rows per page. Some delete a row, and some store a large value.
pub(super) fn scattered_changes(rng: &mut TestRng) -> Vec<Change> {
    let change = |_| {
        let bytes = if rng.below(8) == 0 { 300 + rng.below(2_000) } else { rng.below(60) };
        let value = (rng.below(5) > 0).then(|| vec![rng.below(256) as u8; bytes as usize].into());
        (key(rng.below(ROWS)), value)
    };
    (0..200).map(change).collect()
}

fn open(
    dir: &TempDir,
    key_disk: &MemoryKeyDisk,
    config: &SledConfig,
) -> (Arc<SledStore>, Keyring, StateOpenOutcome) {
    let keys = Keyring::open_memory(key_disk, Box::new(fill_distinct), 0).unwrap();
    let path = dir.path().join("state");
    let (store, outcome) = SledStore::open_encrypted(&path, config.clone(), &keys).unwrap();
    (store, keys, outcome)
}

impl Fixture {
    fn new(change_buffer_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let key_disk = MemoryKeyDisk::new();
        let config =
            SledConfig { change_buffer_bytes, value_file_bytes: 60_000, ..SledConfig::default() };
        let (store, keys, _) = open(&dir, &key_disk, &config);
        let (model, rng) = (BTreeMap::new(), TestRng::new(1));
        let mut this = Self { store, dir, key_disk, keys, config, model, rng };
        this.commit(initial_rows());
        this
    }

    fn update_model(&mut self, batch: &[Change]) {
        for (key, value) in batch {
            match value {
                Some(value) => self.model.insert(key.clone(), value.clone()),
                None => self.model.remove(key),
            };
        }
    }

    fn commit(&mut self, batch: Vec<Change>) {
        self.update_model(&batch);
        self.store.commit(batch).unwrap();
    }

    fn commit_scattered(&mut self) {
        let batch = scattered_changes(&mut self.rng);
        self.commit(batch);
    }

    fn reopen(self) -> (Self, StateOpenOutcome) {
        let Self { store, dir, key_disk, keys, config, model, rng } = self;
        drop((store, keys));
        let (store, keys, outcome) = open(&dir, &key_disk, &config);
        (Self { store, dir, key_disk, keys, config, model, rng }, outcome)
    }

    fn restart(self) -> Self {
        let (this, outcome) = self.reopen();
        assert_eq!(outcome, StateOpenOutcome::Opened);
        this.assert_rows();
        this
    }

    fn assert_rows(&self) {
        let expected: Vec<_> = self.model.clone().into_iter().collect();
        for mode in [ReadMode::Disk, ReadMode::Blocking] {
            let rows = self.store.scan_with((b"k", b"l"), usize::MAX, mode).unwrap();
            assert!(rows == expected, "the rows differ from the model with {mode:?}");
        }
        assert!(matches!(self.store.health(), StoreHealth::Healthy));
    }

    fn records(&self) -> Vec<ValuePointer> {
        let directory = self.store.directory();
        directory.records_from(0).filter_map(|(_, entry)| change_buffer::locate(&entry)).collect()
    }

    fn record_bytes(&self) -> usize {
        self.records().iter().map(ValuePointer::bytes).sum()
    }

    fn page_entries(&self) -> Vec<IndexEntry> {
        self.store.directory().pages().map(|(key, page)| (key.into(), page.clone())).collect()
    }
}

#[test]
#[ignore = "slow"]
fn rows_match_model_across_sweeps_compactions_and_restarts() {
    let mut fixture = Fixture::new(CAPACITY);
    for commit in 1..=60 {
        fixture.commit_scattered();
        fixture.store.limit_garbage(0);
        fixture.assert_rows();
        let counted = fixture.store.recompute_usage().unwrap();
        assert_eq!(fixture.store.writer.lock().files.usage, Some(counted));
        assert!(fixture.store.directory().change_bytes() > 0, "changes should be buffered");
        if commit % 7 == 0 {
            let change_bytes = fixture.store.directory().change_bytes();
            fixture = fixture.restart();
            assert_eq!(fixture.store.directory().change_bytes(), change_bytes);
        }
    }
}

#[test]
fn buffer_saves_most_page_writes() {
    let [unbuffered, buffered] = [0, CAPACITY].map(|capacity| {
        let (mut fixture, mut rewritten) = (Fixture::new(capacity), 0);
        for _ in 0..30 {
            let before = fixture.page_entries();
            fixture.commit_scattered();
            let after = fixture.page_entries();
            rewritten += after.iter().filter(|page| before.binary_search(page).is_err()).count();
        }
        rewritten
    });
    assert!(5 * buffered < unbuffered, "{buffered} pages instead of {unbuffered}");
}

/// The last page changes once, and would keep all later records from being deleted.
#[test]
fn records_stay_near_capacity_even_if_node_restarts_often() {
    let mut fixture = Fixture::new(CAPACITY / 4);
    fixture.commit(vec![(key(ROWS - 1), None)]);
    for commit in 0..48 {
        let mut batch = scattered_changes(&mut fixture.rng);
        batch.retain(|(changed, _)| *changed < key(ROWS - 500));
        fixture.commit(batch);
        assert!(fixture.record_bytes() < CAPACITY * 2 / 3, "{} bytes", fixture.record_bytes());
        if commit % 3 == 2 {
            fixture = fixture.restart();
        }
    }
}

#[test]
fn interrupted_commit_is_completed_with_its_buffered_changes() {
    let mut fixture = Fixture::new(CAPACITY);
    for round in 0..9 {
        (0..2).for_each(|_| fixture.commit_scattered());
        let batch = sort_and_dedup(scattered_changes(&mut fixture.rng));
        fixture.update_model(&batch);
        let entry = fixture.store.write_journal_only(&batch);
        fixture.store.put_system(&COMMIT_STARTED_KEY, &entry.sequence.to_be_bytes()).unwrap();
        for (key, page) in &entry.changes[..entry.changes.len() * (round % 3) / 2] {
            fixture.store.with_index(|db| db.set_page(key, page.as_deref())).unwrap();
        }
        fixture = fixture.restart();
    }
}

#[test]
fn buffered_changes_survive_destruction_of_their_storage_key() {
    let mut fixture = Fixture::new(CAPACITY);
    for epoch in 1..3 {
        (0..3).for_each(|_| fixture.commit_scattered());
        fixture.keys.rotate(epoch).unwrap();
        while fixture.keys.retire_step().unwrap() != RetirementProgress::Complete {
            if epoch == 2 {
                fixture.commit_scattered();
            }
        }
        fixture = fixture.restart();
    }
}

#[test]
fn corrupt_change_record_triggers_rebuild() {
    let mut fixture = Fixture::new(CAPACITY);
    fixture.commit_scattered();
    let record = fixture.records()[0];
    let path = fixture.store.dir.join(format!("values.{:08x}", record.file_id()));
    let mut content = fs::read(&path).unwrap();
    let stored = fixture.store.read_raw_value(record, ReadMode::Disk).unwrap().unwrap();
    let offset = content.windows(stored.len()).position(|window| window == stored).unwrap();
    content[offset + 100] ^= 1;
    fs::write(path, content).unwrap();
    let (fixture, outcome) = fixture.reopen();
    assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
    assert_eq!(fixture.store.scan(b"k", b"l", 1).unwrap(), []);
}

#[test]
fn non_blocking_read_of_cold_page_succeeds_after_its_disk_read() {
    let fixture = Fixture::new(CAPACITY);
    let state = GroupState::open(fixture.store.clone(), GroupId(3)).unwrap();
    let mut rows = state.write();
    (0..ROWS).for_each(|row| rows.put(&key(row), vec![1; 200].into()));
    let checkpoint = rows.freeze().unwrap();
    drop(rows);
    state.commit(checkpoint).unwrap();
    for entry in fs::read_dir(&fixture.store.dir).unwrap() {
        heliograph_platform::evict_from_cache(&File::open(entry.unwrap().path()).unwrap(), 0, 0);
    }
    let read = || {
        let rows = state.read_non_blocking();
        let results = (0..ROWS).step_by(400).map(|row| rows.get(&key(row)));
        let blocked = results.filter(|result| matches!(result, Err(Error::WouldBlock))).count();
        (blocked, rows.into_disk_reads())
    };
    let (blocked, disk_reads) = read();
    assert!(blocked > 0 && blocked == disk_reads.len(), "{blocked} reads would have blocked");
    disk_reads.into_iter().for_each(crate::DiskRead::run);
    assert_eq!(read().0, 0);
    assert!(matches!(fixture.store.health(), StoreHealth::Healthy));
}

#[test]
fn full_page_cache_keeps_serving_correct_rows() {
    let mut fixture = Fixture::new(CAPACITY);
    let capacity = fixture.store.page_cache.capacity();
    fixture.commit(
        (0..20 * 4 * capacity as u64).map(|row| (key(row), Some(vec![2; 200].into()))).collect(),
    );
    assert!(fixture.store.directory().page_count() > 3 * capacity);
    fixture.assert_rows();
    assert_eq!(fixture.store.page_cache.len(), capacity);
}
