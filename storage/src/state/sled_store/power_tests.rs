//! Power cuts under the sled store: of what was not synced by us, a random part of the pages
//! reaches the disk. `sync_file_range`, which is all that sled's own flush calls, counts for nothing.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex as StdMutex},
    time::Duration,
};

use super::*;
use crate::state::{
    disk_file::DiskFile,
    journal::{Change, JOURNAL_FILE},
    sled_store::manifest::MANIFEST_FILE,
    value_log::CreateFileFn,
};

/// What a commit syncs, beside the value files that it begins.
const SYNCED_FILES: [&str; 3] = [DATABASE_FILE, JOURNAL_FILE, MANIFEST_FILE];

const PAGE_BYTES: usize = 4096;
const KEY_COUNT: u64 = 400;
/// Files fill, die and are emptied within some commits.
const VALUE_FILE_BYTES: u64 = 200_000;
const COMMITS: u64 = 40;
/// At most, of one commit: each value file that it fills or that is emptied after it, and the others.
const MAX_SYNCS_PER_COMMIT: u64 = 20;

/// A small generator, so that a seed decides everything.
#[derive(Clone)]
struct TestRng(u64);

impl TestRng {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)) % bound
    }
}

/// How much of what was not synced a cut keeps.
#[derive(Clone, Copy, Debug)]
enum UnsyncedData {
    Lost,
    SomePages,
    AllPages,
}

/// What is on the disk for certain, and the disk as a power cut leaves it.
struct PowerLossSim {
    dir: PathBuf,
    /// The files as of their last sync.
    synced: BTreeMap<String, Vec<u8>>,
    /// Syncs until the cut, which comes before the sync takes effect.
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
        // The files are large: only the last syncs before the cut can matter. Value files are not
        // written over, and what each sync adds to them counts.
        if self.syncs_left <= MAX_SYNCS_PER_COMMIT || !SYNCED_FILES.contains(&name) {
            let content = self.read(name);
            self.synced.insert(name.to_owned(), content);
        }
        self.syncs_left -= 1;
    }

    /// What the cut leaves of a file; `None` where it is unlinked for good.
    fn content_after_crash(&mut self, name: &str) -> Option<Vec<u8>> {
        let mut disk = self.synced[name].clone();
        let is_unlinked = !self.dir.join(name).exists();
        match self.unsynced {
            UnsyncedData::AllPages if is_unlinked => return None,
            UnsyncedData::Lost => return Some(disk),
            UnsyncedData::SomePages if is_unlinked => {
                return (self.rng.next_below(2) == 0).then_some(disk);
            }
            UnsyncedData::AllPages => return Some(self.read(name)),
            UnsyncedData::SomePages => {}
        }
        let current = self.read(name);
        if current.len() > disk.len() && self.rng.next_below(2) == 0 {
            disk.resize(current.len(), 0);
        }
        for (page, content) in current.chunks(PAGE_BYTES).enumerate() {
            let start = page * PAGE_BYTES;
            let end = disk.len().min(start + content.len());
            if start < end && self.rng.next_below(2) == 0 {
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

/// A file whose sync is never called on the disk.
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

/// Value files under the same power: until its first sync nothing of one is certain but its name.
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
        let key = Bytes::from(format!("key {:04}", rng.next_below(KEY_COUNT)));
        let value = vec![commit as u8; rng.next_below(5000) as usize];
        (key, (rng.next_below(4) != 0).then(|| value.into()))
    };
    let rows = 1 + rng.next_below(300);
    (0..rows).map(|_| change(rng)).collect()
}

fn apply(rows: &mut RowMap, batch: &[Change]) {
    for (key, value) in batch {
        match value {
            Some(value) => rows.insert(key.clone(), value.clone()),
            None => rows.remove(key),
        };
    }
}

/// Commits until the power is cut; answers the directory it leaves, the rows acknowledged before
/// and those of the commit it interrupted.
fn run_until_power_loss(
    seed: u64,
    unsynced: UnsyncedData,
    explicit_sync: ExplicitSync,
) -> (tempfile::TempDir, [RowMap; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut rng = TestRng(seed);
    // Files are read while nobody writes to them.
    let config = SledConfig { flush_interval: Duration::from_secs(3600), ..SledConfig::default() };
    let (mut store, _) = SledStore::open(&state, config).unwrap();
    let read = |name: &str| fs::read(state.join(name)).unwrap();
    let sim = Arc::new(StdMutex::new(PowerLossSim {
        dir: state.clone(),
        synced: SYNCED_FILES.map(|name| (name.to_owned(), read(name))).into(),
        syncs_left: MAX_SYNCS_PER_COMMIT + rng.next_below(4 * COMMITS),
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
    let record = &mut store.manifest.get_mut().file;
    let inner = std::mem::replace(record, Box::new(NullFile));
    *record = Box::new(simulate(inner, MANIFEST_FILE));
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
    unreachable!("every commit syncs")
}

/// What the start after the cut finds: `Ok` where it is what was acknowledged, or of the commit
/// that was interrupted, or a database that knows it must be rebuilt.
fn crash_and_recover(
    seed: u64,
    unsynced: UnsyncedData,
    explicit_sync: ExplicitSync,
) -> Result<StateOpenOutcome, &'static str> {
    let (dir, expected) = run_until_power_loss(seed, unsynced, explicit_sync);
    let state = dir.path().join("state");
    for _ in 0..2 {
        let (store, open_outcome) = SledStore::open(&state, SledConfig::default()).unwrap();
        let Ok(rows) = store.scan(b"k", b"l", usize::MAX) else {
            return Err("rows that cannot be read");
        };
        let rows: RowMap = rows.into_iter().collect();
        if open_outcome != StateOpenOutcome::Opened {
            assert!(rows.is_empty());
            return Ok(open_outcome);
        }
        if !expected.contains(&rows) {
            return Err("rows of no commit");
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

/// sled may find its file inconsistent then, and the database is rebuilt; what it must never do is
/// to show rows of no commit.
#[test]
fn power_loss_with_partial_writeback_never_yields_wrong_rows() {
    for seed in 0..10 {
        let result = crash_and_recover(seed, UnsyncedData::SomePages, ExplicitSync::Enabled);
        assert!(result.is_ok(), "seed {seed}: {result:?}");
    }
}

/// The test above would notice: with sled's flush alone, the same power cuts lose what was
/// acknowledged.
#[test]
fn power_loss_without_explicit_sync_loses_rows() {
    for seed in 0..3 {
        let result = crash_and_recover(seed, UnsyncedData::Lost, ExplicitSync::Disabled);
        assert_ne!(result, Ok(StateOpenOutcome::Opened), "seed {seed}");
    }
}
