//! In-memory state store for tests and simulations. Data that survives a crash is kept in a
//! [`MemoryStateDisk`].

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;

use super::store::{ReadMode, StateStore, check_batch};
use crate::{Error, StoreHealth};

/// Simulated disk that outlives a [`MemoryStore`]. Tests can inspect and reopen it.
#[derive(Clone, Debug, Default)]
pub struct MemoryStateDisk {
    rows: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
}

impl MemoryStateDisk {
    /// Creates a simulated disk without any rows.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns all rows on the disk in ascending key order.
    pub fn rows(&self) -> Vec<(Bytes, Bytes)> {
        self.rows.lock().iter().map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Sets or deletes a row directly on the disk, to simulate corruption.
    pub fn overwrite(&self, key: &Bytes, value: Option<Bytes>) {
        let mut rows = self.rows.lock();
        match value {
            Some(value) => rows.insert(key.clone(), value),
            None => rows.remove(key),
        };
    }

    /// Deletes all rows to simulate a replaced disk.
    pub fn wipe(&self) {
        self.rows.lock().clear();
    }
}

/// Outcome of a commit that is interrupted by a simulated crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashOutcome {
    /// The whole batch reaches the disk.
    Persisted,
    /// None of the batch reaches the disk.
    Lost,
}

/// In-memory fake of `SledStore`.
pub struct MemoryStore {
    disk: MemoryStateDisk,
    faults: Mutex<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    is_crashed: bool,
    first_error: Option<Error>,
    /// Number of commits that succeed before the simulated crash, and the outcome of the
    /// interrupted commit.
    crash_in: Option<(usize, CrashOutcome)>,
    fail_in: Option<(usize, Error)>,
}

impl MemoryStore {
    /// Opens a store backed by `disk`.
    pub fn open(disk: &MemoryStateDisk) -> Self {
        Self { disk: disk.clone(), faults: Mutex::default() }
    }

    /// Simulates a crash. Later calls fail with [`Error::Closed`], and committed rows remain on the
    /// disk.
    pub fn crash(&self) {
        self.faults.lock().is_crashed = true;
    }

    /// Schedules a simulated crash. The next `commits` commits succeed, and the store crashes
    /// during the commit after them.
    pub fn crash_after(&self, commits: usize, outcome: CrashOutcome) {
        self.faults.lock().crash_in = Some((commits, outcome));
    }

    /// Makes a commit fail with `error` after `commits` more have succeeded. The store then rejects
    /// all writes.
    pub fn fail_after(&self, commits: usize, error: Error) {
        self.faults.lock().fail_in = Some((commits, error));
    }

    fn check_not_crashed(&self) -> Result<(), Error> {
        if self.faults.lock().is_crashed {
            return Err(Error::Closed);
        }
        Ok(())
    }
}

impl StateStore for MemoryStore {
    fn get_with(&self, key: &[u8], _: ReadMode) -> Result<Option<Bytes>, Error> {
        self.check_not_crashed()?;
        Ok(self.disk.rows.lock().get(key).cloned())
    }

    fn scan_with(
        &self,
        (from, to): (&[u8], &[u8]),
        limit: usize,
        _: ReadMode,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.check_not_crashed()?;
        if from >= to {
            return Ok(Vec::new());
        }
        let rows = self.disk.rows.lock();
        let range = rows.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        Ok(range.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error> {
        Ok(self.scan(from, to, limit)?.into_iter().map(|(key, _)| key).collect())
    }

    fn commit(&self, batch: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Error> {
        check_batch(&batch)?;
        let interrupted = self.faults.lock().on_commit()?;
        if interrupted != Some(CrashOutcome::Lost) {
            let mut rows = self.disk.rows.lock();
            for (key, value) in batch {
                match value {
                    Some(value) => rows.insert(key, value),
                    None => rows.remove(&key),
                };
            }
        }
        interrupted.map_or(Ok(()), |_| Err(Error::Closed))
    }

    fn mark_failed(&self, error: &Error) {
        self.faults.lock().first_error.get_or_insert(error.clone());
    }

    fn disk_bytes(&self) -> u64 {
        let rows = self.disk.rows.lock();
        rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    fn health(&self) -> StoreHealth {
        self.faults.lock().first_error.clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }
}

impl FaultState {
    /// Decides whether a scheduled fault affects this commit. Returns an error if the commit must
    /// fail, `Some` if the store must crash during the commit, and `None` if the commit can
    /// proceed.
    fn on_commit(&mut self) -> Result<Option<CrashOutcome>, Error> {
        if self.is_crashed {
            return Err(Error::Closed);
        }
        if self.first_error.is_some() {
            return Err(Error::FailSafe);
        }
        if let Some((commits, error)) = &mut self.fail_in {
            if *commits == 0 {
                let error = error.clone();
                self.first_error = Some(error.clone());
                return Err(error);
            }
            *commits -= 1;
        }
        if let Some((commits, outcome)) = &mut self.crash_in {
            if *commits == 0 {
                self.is_crashed = true;
                return Ok(Some(*outcome));
            }
            *commits -= 1;
        }
        Ok(None)
    }
}
