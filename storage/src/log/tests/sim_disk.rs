//! An in-memory disk that simulates I/O failures and power loss.
//!
//! - A write is durable only after a sync. A power loss keeps a random subset of the unsynced
//!   sectors and a random prefix of the unsynced directory operations.
//! - A failed write applies a prefix of its data.
//! - A failed sync leaves pages readable but marks them clean, so no later sync writes them. Linux
//!   behaves the same way.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard},
};

use crate::{
    log::disk::{Disk, DiskFile},
    test_rng::TestRng,
};

const SECTOR_BYTES: usize = 512;

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub(crate) struct SimDisk {
    state: Arc<Mutex<State>>,
    gate: Arc<SyncGate>,
}

/// Blocks syncs to simulate a stalled disk.
#[derive(Default)]
struct SyncGate {
    is_blocked: Mutex<bool>,
    released: Condvar,
}

struct State {
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    unsynced_dir_ops: Vec<DirOp>,
    files: Vec<FileState>,
    operations: u64,
    fail_at: Option<u64>,
    crash_at: Option<u64>,
    locked: bool,
    ignores_syncs: bool,
    fail_next_sync: bool,
    sync_count: u64,
    rng: TestRng,
}

#[derive(Clone)]
enum DirOp {
    Add(PathBuf, usize),
    Remove(PathBuf),
    Rename(PathBuf, PathBuf),
}

#[derive(Clone, Default)]
struct FileState {
    current: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
    is_len_synced: bool,
}

struct SimFile {
    disk: SimDisk,
    file: usize,
    holds_lock: bool,
}

/// The simulated outcome of a disk operation.
enum OpOutcome {
    Succeed,
    Fail,
    Crashed,
}

impl SimDisk {
    /// Creates an empty disk whose random behavior is determined by `seed`.
    pub(crate) fn new(seed: u64) -> SimDisk {
        let state = State {
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            unsynced_dir_ops: Vec::new(),
            files: Vec::new(),
            operations: 0,
            fail_at: None,
            crash_at: None,
            locked: false,
            ignores_syncs: false,
            fail_next_sync: false,
            sync_count: 0,
            rng: TestRng::new(seed),
        };
        SimDisk { state: Arc::new(Mutex::new(state)), gate: Arc::default() }
    }

    /// Creates a disk that reports file syncs as successful without persisting anything.
    pub(crate) fn ignoring_syncs(seed: u64) -> SimDisk {
        let disk = SimDisk::new(seed);
        disk.lock_state().ignores_syncs = true;
        disk
    }

    /// Makes a single operation fail after `operations` more have succeeded.
    pub(crate) fn fail_after(&self, operations: u64) {
        let mut state = self.lock_state();
        state.fail_at = Some(state.operations + operations);
    }

    /// Makes the next file sync fail.
    pub(crate) fn fail_next_sync(&self) {
        self.lock_state().fail_next_sync = true;
    }

    /// Returns the number of file syncs so far.
    pub(crate) fn sync_count(&self) -> u64 {
        self.lock_state().sync_count
    }

    /// Blocks file syncs until [`SimDisk::unblock_syncs`] is called.
    pub(crate) fn block_syncs(&self) {
        *self.gate.is_blocked.lock().expect("the sync gate's lock should not be poisoned") = true;
    }

    /// Allows blocked syncs to complete.
    pub(crate) fn unblock_syncs(&self) {
        *self.gate.is_blocked.lock().expect("the sync gate's lock should not be poisoned") = false;
        self.gate.released.notify_all();
    }

    /// Makes all operations fail after `operations` more, to simulate the moment of a power loss.
    pub(crate) fn crash_after(&self, operations: u64) {
        let mut state = self.lock_state();
        state.crash_at = Some(state.operations + operations);
    }

    /// Cancels scheduled faults. Returns `true` if the failure set by `fail_after` has already
    /// occurred.
    pub(crate) fn clear_faults(&self) -> bool {
        let mut state = self.lock_state();
        let operations = state.operations;
        state.crash_at = None;
        state.fail_at.take().is_some_and(|op_index| op_index < operations)
    }

    /// Simulates a power loss and restart, which drops a random part of the unsynced changes.
    pub(crate) fn power_cut(&self) {
        let mut guard = self.lock_state();
        let state = &mut *guard;
        let surviving_ops = state.rng.below(state.unsynced_dir_ops.len() as u64 + 1) as usize;
        let mut names = state.durable_names.clone();
        state.unsynced_dir_ops.iter().take(surviving_ops).for_each(|op| op.apply(&mut names));
        for file in &mut state.files {
            file.power_cut(&mut state.rng);
        }
        state.names = names.clone();
        state.durable_names = names;
        state.unsynced_dir_ops.clear();
        state.locked = false;
        (state.fail_at, state.crash_at) = (None, None);
    }

    /// Returns the current contents of all files, including unsynced data.
    pub(crate) fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let state = self.lock_state();
        let contents = state.names.iter();
        contents.map(|(path, file)| (path.clone(), state.files[*file].current.clone())).collect()
    }

    /// Modifies every file's contents directly, to simulate corruption.
    pub(crate) fn mutate_files(&self, mutate: impl Fn(&mut Vec<u8>)) {
        self.lock_state().files.iter_mut().for_each(|file| mutate(&mut file.current));
    }

    /// Creates a disk that durably contains these files.
    pub(crate) fn with_files(contents: &BTreeMap<PathBuf, Vec<u8>>, seed: u64) -> SimDisk {
        let disk = SimDisk::new(seed);
        {
            let mut state = disk.lock_state();
            for (path, bytes) in contents {
                let file = state.files.len();
                state.files.push(FileState {
                    current: bytes.clone(),
                    durable: bytes.clone(),
                    ..FileState::default()
                });
                state.names.insert(path.clone(), file);
                state.durable_names.insert(path.clone(), file);
            }
        }
        disk
    }

    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("the disk's lock should not be poisoned")
    }

    fn run_op<T>(&self, run: impl FnOnce(&mut State, OpOutcome) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.lock_state();
        let op_index = state.operations;
        state.operations += 1;
        let outcome = match (state.crash_at, state.fail_at) {
            (Some(crash_at), _) if op_index >= crash_at => OpOutcome::Crashed,
            (_, Some(fail_at)) if op_index == fail_at => OpOutcome::Fail,
            _ => OpOutcome::Succeed,
        };
        run(&mut state, outcome)
    }

    /// Runs an operation that has no effect if it fails.
    fn run_atomic_op<T>(&self, run: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        self.run_op(|state, outcome| match outcome {
            OpOutcome::Succeed => run(state),
            OpOutcome::Fail | OpOutcome::Crashed => Err(eio()),
        })
    }

    fn file(&self, file: usize, holds_lock: bool) -> Arc<dyn DiskFile> {
        Arc::new(SimFile { disk: self.clone(), file, holds_lock })
    }
}

impl DirOp {
    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            DirOp::Add(path, file) => {
                names.insert(path.clone(), *file);
            }
            DirOp::Remove(path) => {
                names.remove(path);
            }
            DirOp::Rename(from, to) => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
        }
    }
}

impl State {
    fn apply_dir_op(&mut self, op: DirOp) {
        op.apply(&mut self.names);
        self.unsynced_dir_ops.push(op);
    }
}

impl FileState {
    fn sync(&mut self) {
        set_len(&mut self.durable, self.current.len());
        for sector in std::mem::take(&mut self.dirty) {
            self.persist_sector(sector);
        }
        self.is_len_synced = true;
    }

    fn persist_sector(&mut self, sector: usize) {
        let start = sector * SECTOR_BYTES;
        let end = (start + SECTOR_BYTES).min(self.current.len()).min(self.durable.len());
        if start < end {
            self.durable[start..end].copy_from_slice(&self.current[start..end]);
        }
    }

    fn power_cut(&mut self, rng: &mut TestRng) {
        if !self.is_len_synced && rng.below(2) == 0 {
            set_len(&mut self.durable, self.current.len());
        }
        for sector in std::mem::take(&mut self.dirty) {
            if rng.below(2) == 0 {
                self.persist_sector(sector);
            }
        }
        self.current = self.durable.clone();
        self.is_len_synced = true;
    }
}

/// Resizes `bytes` with zero fill. This is faster than `Vec::resize` in unoptimized builds.
fn set_len(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

fn eio() -> io::Error {
    io::Error::from_raw_os_error(5)
}

impl Disk for SimDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        self.run_atomic_op(|_| Ok(()))
    }

    fn list(&self, _dir: &Path) -> io::Result<Vec<String>> {
        self.run_atomic_op(|state| {
            let names = state.names.keys().filter_map(|path| path.file_name());
            Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
        })
    }

    fn create(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.run_atomic_op(|state| {
            if state.names.contains_key(path) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            let file = state.files.len();
            state
                .files
                .push(FileState { current: vec![0; bytes as usize], ..FileState::default() });
            state.apply_dir_op(DirOp::Add(path.to_owned(), file));
            Ok(file)
        })?;
        Ok(self.file(file, false))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.run_atomic_op(|state| state.names.get(path).copied().ok_or_else(eio))?;
        Ok(self.file(file, false))
    }

    fn lock(&self, _path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.run_atomic_op(|state| match std::mem::replace(&mut state.locked, true) {
            true => Err(io::ErrorKind::WouldBlock.into()),
            false => Ok(()),
        })?;
        Ok(self.file(0, true))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_atomic_op(|state| {
            state.apply_dir_op(DirOp::Rename(from.to_owned(), to.to_owned()));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_atomic_op(|state| {
            state.apply_dir_op(DirOp::Remove(path.to_owned()));
            Ok(())
        })
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        self.run_atomic_op(|state| {
            state.durable_names = state.names.clone();
            state.unsynced_dir_ops.clear();
            Ok(())
        })
    }
}

impl DiskFile for SimFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.disk.run_atomic_op(|state| {
            let current = &state.files[self.file].current;
            let start = offset as usize;
            let part = current.get(start..start + bytes.len());
            bytes.copy_from_slice(part.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.run_op(|state, outcome| {
            let written = match outcome {
                OpOutcome::Succeed => bytes.len(),
                OpOutcome::Fail => state.rng.below(bytes.len() as u64) as usize,
                OpOutcome::Crashed => 0,
            };
            let (start, file) = (offset as usize, &mut state.files[self.file]);
            let end = start + written;
            if file.current.len() < end {
                set_len(&mut file.current, end);
                file.is_len_synced = false;
            }
            file.current[start..end].copy_from_slice(&bytes[..written]);
            if written > 0 {
                file.dirty.extend(start / SECTOR_BYTES..=(end - 1) / SECTOR_BYTES);
            }
            if matches!(outcome, OpOutcome::Succeed) { Ok(()) } else { Err(eio()) }
        })
    }

    fn sync_data(&self) -> io::Result<()> {
        {
            let is_blocked = self
                .disk
                .gate
                .is_blocked
                .lock()
                .expect("the sync gate's lock should not be poisoned");
            let released = self.disk.gate.released.wait_while(is_blocked, |is_blocked| *is_blocked);
            drop(released.expect("the sync gate's lock should not be poisoned"));
        }
        self.disk.run_op(|state, outcome| {
            state.sync_count += 1;
            let is_ignored = state.ignores_syncs;
            let should_fail = std::mem::take(&mut state.fail_next_sync);
            let outcome = if should_fail { OpOutcome::Fail } else { outcome };
            let file = &mut state.files[self.file];
            match outcome {
                OpOutcome::Succeed if is_ignored => Ok(()),
                OpOutcome::Succeed => {
                    file.sync();
                    Ok(())
                }
                OpOutcome::Fail => {
                    file.dirty.clear();
                    Err(eio())
                }
                OpOutcome::Crashed => Err(eio()),
            }
        })
    }

    fn sync_all(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.disk.run_atomic_op(|state| {
            let file = &mut state.files[self.file];
            set_len(&mut file.current, bytes as usize);
            file.is_len_synced = false;
            Ok(())
        })
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.run_atomic_op(|state| Ok(state.files[self.file].current.len() as u64))
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        if self.holds_lock {
            self.disk.lock_state().locked = false;
        }
    }
}
