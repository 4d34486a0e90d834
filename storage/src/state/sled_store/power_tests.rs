//! Power loss tests for the sled store.
//!
//! At a simulated power loss, only a random subset of the unsynced file pages reaches the disk.
//! Data counts as synced only after an explicit sync by the store. sled's own flush does not count,
//! because it only calls `sync_file_range`.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex as StdMutex},
    time::Duration,
};

use super::*;
use crate::{
    state::{
        disk_file::DiskFile,
        journal::{Change, JOURNAL_FILE},
        value_log::CreateFileFn,
    },
    test_rng::TestRng,
};

/// Files that every commit syncs, in addition to the value files.
const SYNCED_FILES: [&str; 2] = [DATABASE_FILE, JOURNAL_FILE];

const PAGE_BYTES: usize = 4096;
const KEY_COUNT: u64 = 400;
/// Small value files, so that they fill up and are garbage-collected within a few commits.
const VALUE_FILE_BYTES: u64 = 200_000;
const COMMITS: u64 = 40;
/// Upper bound on the syncs in one commit, including value files that it fills or compacts.
const MAX_SYNCS_PER_COMMIT: u64 = 20;

/// The amount of unsynced data that survives a simulated power loss.
#[derive(Clone, Copy, Debug)]
enum UnsyncedData {
    Lost,
    SomePages,
    AllPages,
}

/// Tracks the synced contents of each file, and captures the disk image at a simulated power loss.
struct PowerLossSim {
    dir: PathBuf,
    /// The files as of their last sync.
    synced: BTreeMap<String, Vec<u8>>,
    /// Number of syncs that will still succeed. The simulated power loss happens during the sync
    /// after them.
    syncs_left: u64,
    unsynced: UnsyncedData,
    rng: TestRng,
    crash_image: Option<BTreeMap<String, Vec<u8>>>,
}

impl PowerLossSim {
    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.join(name)).unwrap()
    }

    fn sync(&mut self, name: &str) {
        if self.crash_image.is_some() {
            return;
        }
        if self.syncs_left == 0 {
            let names: Vec<String> = self.synced.keys().cloned().collect();
            let files =
                names.into_iter().filter_map(|name| Some((self.content_after_crash(&name)?, name)));
            self.crash_image = Some(files.map(|(content, name)| (name, content)).collect());
            return;
        }
        // Save a copy of the file, which represents its synced contents. Copying the large files is
        // slow, so copy them only for the last few syncs before the simulated power loss. Copy a
        // value file at every sync, because the file may never be synced again.
        if self.syncs_left <= MAX_SYNCS_PER_COMMIT || !SYNCED_FILES.contains(&name) {
            let content = self.read(name);
            self.synced.insert(name.to_owned(), content);
        }
        self.syncs_left -= 1;
    }

    /// Returns the contents that a file has after the simulated power loss. Returns `None` if the
    /// file was deleted and the deletion reached the disk.
    fn content_after_crash(&mut self, name: &str) -> Option<Vec<u8>> {
        let mut disk = self.synced[name].clone();
        let is_unlinked = !self.dir.join(name).exists();
        match self.unsynced {
            UnsyncedData::AllPages if is_unlinked => return None,
            UnsyncedData::Lost => return Some(disk),
            UnsyncedData::SomePages if is_unlinked => {
                return (self.rng.below(2) == 0).then_some(disk);
            }
            UnsyncedData::AllPages => return Some(self.read(name)),
            UnsyncedData::SomePages => {}
        }
        let current = self.read(name);
        if current.len() > disk.len() && self.rng.below(2) == 0 {
            disk.resize(current.len(), 0);
        }
        for (page, content) in current.chunks(PAGE_BYTES).enumerate() {
            let start = page * PAGE_BYTES;
            let end = disk.len().min(start + content.len());
            if start < end && self.rng.below(2) == 0 {
                disk[start..end].copy_from_slice(&content[..end - start]);
            }
        }
        Some(disk)
    }
}

struct SimulatedFile {
    inner: Box<dyn DiskFile>,
    name: String,
    sim: Arc<StdMutex<PowerLossSim>>,
}

impl DiskFile for SimulatedFile {
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.inner.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.inner.set_len(bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sim.lock().unwrap().sync(&self.name);
        Ok(())
    }
}

/// A file that ignores all writes and syncs.
struct NullFile;

impl DiskFile for NullFile {
    fn write_all_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _bytes: u64) -> io::Result<()> {
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a factory for simulated value files. Until a new file's first sync, only its name is
/// durable.
fn value_file_factory(sim: Arc<StdMutex<PowerLossSim>>) -> CreateFileFn {
    Box::new(move |path| {
        let inner = Box::new(File::create_new(path)?);
        let name = path.file_name().unwrap().to_str().unwrap().to_owned();
        sim.lock().unwrap().synced.insert(name.clone(), Vec::new());
        Ok(Box::new(SimulatedFile { inner, name, sim: sim.clone() }))
    })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExplicitSync {
    Enabled,
    Disabled,
}

type RowMap = BTreeMap<Bytes, Bytes>;

fn batch(rng: &mut TestRng, commit: u64) -> Vec<Change> {
    let change = |rng: &mut TestRng| {
        let key = Bytes::from(format!("key {:04}", rng.below(KEY_COUNT)));
        let value = vec![commit as u8; rng.below(5000) as usize];
        (key, (rng.below(4) != 0).then(|| value.into()))
    };
    let rows = 1 + rng.below(300);
    (0..rows).map(|_| change(rng)).collect()
}

/// Fills about 100 pages, and then makes changes that the store buffers.
fn buffered_batch(rng: &mut TestRng, commit: u64) -> Vec<Change> {
    match commit {
        0 => change_buffer_tests::initial_rows(),
        _ => change_buffer_tests::scattered_changes(rng),
    }
}

type BatchFn = fn(&mut TestRng, u64) -> Vec<Change>;

fn apply(rows: &mut RowMap, batch: &[Change]) {
    for (key, value) in batch {
        match value {
            Some(value) => rows.insert(key.clone(), value.clone()),
            None => rows.remove(key),
        };
    }
}

/// Commits random batches until a simulated power loss. Returns the database directory and the two
/// valid sets of rows: without the interrupted commit, and with it.
fn run_until_power_loss(
    batch: BatchFn,
    seed: u64,
    unsynced: UnsyncedData,
    explicit_sync: ExplicitSync,
) -> (tempfile::TempDir, [RowMap; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut rng = TestRng::new(seed);
    // Set a very long flush interval, so that sled's background thread does not change the files
    // while the test copies them.
    let config = SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
    let (mut store, _) = SledStore::open(&state, config).unwrap();
    let read = |name: &str| fs::read(state.join(name)).unwrap();
    let sim = Arc::new(StdMutex::new(PowerLossSim {
        dir: state.clone(),
        synced: SYNCED_FILES.map(|name| (name.to_owned(), read(name))).into(),
        syncs_left: MAX_SYNCS_PER_COMMIT + rng.below(4 * COMMITS),
        unsynced,
        rng: rng.clone(),
        crash_image: None,
    }));
    let writer = store.writer.get_mut();
    let simulate = |inner: Box<dyn DiskFile>, name: &str| SimulatedFile {
        inner,
        name: name.to_owned(),
        sim: sim.clone(),
    };
    for files in [&mut writer.files.values, &mut writer.files.pages] {
        files.create_file = value_file_factory(sim.clone());
        files.max_file_bytes = VALUE_FILE_BYTES;
    }
    let journal = std::mem::replace(&mut writer.journal.file, Box::new(NullFile));
    writer.journal.file = Box::new(simulate(journal, JOURNAL_FILE));
    let database = std::mem::replace(&mut writer.database, Box::new(NullFile));
    if explicit_sync == ExplicitSync::Enabled {
        writer.database = Box::new(simulate(database, DATABASE_FILE));
    }
    let mut acknowledged = RowMap::new();
    for commit in 0.. {
        let batch = batch(&mut rng, commit);
        let mut next = acknowledged.clone();
        apply(&mut next, &batch);
        store.commit(batch).unwrap();
        if sim.lock().unwrap().crash_image.is_some() {
            drop(store);
            let crash_image = sim.lock().unwrap().crash_image.take().unwrap();
            for (name, content) in crash_image {
                fs::write(state.join(name), content).unwrap();
            }
            return (dir, [acknowledged, next]);
        }
        acknowledged = next;
    }
    unreachable!("every commit syncs, so the power loss must occur")
}

/// Simulates a power loss and reopens the store. Succeeds if it has the acknowledged rows or those
/// of the interrupted commit, or reports that it must be rebuilt.
fn crash_and_recover(
    seed: u64,
    unsynced: UnsyncedData,
    explicit_sync: ExplicitSync,
) -> Result<StateOpenOutcome, &'static str> {
    crash_and_recover_with(batch, seed, unsynced, explicit_sync)
}

fn crash_and_recover_with(
    batch: BatchFn,
    seed: u64,
    unsynced: UnsyncedData,
    explicit_sync: ExplicitSync,
) -> Result<StateOpenOutcome, &'static str> {
    let (dir, expected) = run_until_power_loss(batch, seed, unsynced, explicit_sync);
    let state = dir.path().join("state");
    for _ in 0..2 {
        let (store, open_outcome) = SledStore::open(&state, SledConfig::default()).unwrap();
        let Ok(rows) = store.scan(b"k", b"l", usize::MAX) else {
            return Err("the rows are unreadable");
        };
        let rows: RowMap = rows.into_iter().collect();
        if open_outcome != StateOpenOutcome::Opened {
            assert!(rows.is_empty());
            return Ok(open_outcome);
        }
        if !expected.contains(&rows) {
            return Err("the rows match neither expected commit");
        }
    }
    Ok(StateOpenOutcome::Opened)
}

#[test]
fn acknowledged_commits_survive_loss_of_unsynced_data() {
    for seed in 0..10 {
        let result = crash_and_recover(seed, UnsyncedData::Lost, ExplicitSync::Enabled);
        assert_eq!(result, Ok(StateOpenOutcome::Opened), "seed {seed}");
    }
}

#[test]
fn acknowledged_commits_survive_process_kill() {
    for seed in 0..4 {
        let result = crash_and_recover(seed, UnsyncedData::AllPages, ExplicitSync::Enabled);
        assert_eq!(result, Ok(StateOpenOutcome::Opened), "seed {seed}");
    }
}

/// Simulates power losses in which only some of the unsynced data reaches the disk. The database
/// may need a rebuild afterward, but it must never return rows that match no commit.
#[test]
fn power_loss_with_partial_writeback_never_yields_wrong_rows() {
    for seed in 0..10 {
        let result = crash_and_recover(seed, UnsyncedData::SomePages, ExplicitSync::Enabled);
        assert!(result.is_ok(), "seed {seed}: {result:?}");
    }
}

#[test]
#[ignore = "slow"]
fn buffered_changes_survive_power_loss() {
    for seed in 0..3 {
        let crash = |unsynced| {
            crash_and_recover_with(buffered_batch, seed, unsynced, ExplicitSync::Enabled)
        };
        assert_eq!(crash(UnsyncedData::Lost), Ok(StateOpenOutcome::Opened), "seed {seed}");
        assert!(crash(UnsyncedData::SomePages).is_ok(), "seed {seed}");
    }
}

/// Verifies that these tests can fail: with only sled's own flush, a power loss drops acknowledged
/// commits.
#[test]
fn power_loss_without_explicit_sync_loses_rows() {
    for seed in 0..3 {
        let result = crash_and_recover(seed, UnsyncedData::Lost, ExplicitSync::Disabled);
        assert_ne!(result, Ok(StateOpenOutcome::Opened), "seed {seed}");
    }
}
