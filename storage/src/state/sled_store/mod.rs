//! The on-disk state store, built on sled 0.34.
//!
//! This module opens and reads the store and handles failures. Writes are in `commit`. sled reports
//! some failures by panicking, so panics are caught and turned into errors. Each value is encrypted
//! and checksummed (see `value_codec`).
//!
//! sled silently skips data that it cannot read, which reverts some or all of its entries to older
//! versions. Each commit therefore saves a digest of the index in the journal, and startup compares
//! the index with it. See `docs/design/storage.md#the-index-digest`.

mod change_buffer;
mod commit;
pub(crate) mod config;
mod directory;
mod index;
mod maintenance;
mod open;
mod page_reader;
mod page_writer;

#[cfg(test)]
mod change_buffer_tests;
#[cfg(test)]
mod digest_tests;
#[cfg(test)]
mod pages_tests;
#[cfg(test)]
mod power_tests;
#[cfg(test)]
mod reencrypt_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod values_tests;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLockReadGuard};

use super::{
    digest::Digest,
    journal::{Journal, sort_and_dedup},
    page::Malformed,
    store::{ReadMode, StateStore, check_batch},
    value_codec::{ValueDecodeError, decode_value},
    value_log::{ValueLog, ValuePointer},
    verify,
};
use crate::{
    Error, Keyring, StoreHealth,
    encryption::{EncryptedStore, KeyView},
    error::io_error,
    low_priority::run_low_priority,
    metrics,
};
use commit::{CommitState, ReencryptPass};
use config::{SledConfig, StateOpenOutcome};
use directory::{Directory, IndexEntry};
use index::{PageIndex, close_index};
use open::{
    DATABASE_FILE, VERIFY_MARKER_FILE, catch_sled_panic, clear_verification_request,
    ensure_not_locked, has_file, is_corruption, quarantine, request_verification, sync_all,
};
use page_reader::{PAGE_CACHE, PageCache, PageReader};
use page_writer::ValueLogWriters;

/// System key that stores the format version.
const VERSION_KEY: [u8; 4] = [0; 4];

/// Format version of a store that may contain encrypted pages and values.
const VERSION: u32 = 12;
/// Format version of a store without encryption.
const VERSION_UNENCRYPTED: u32 = 11;

const KEY_MISSING: &str = "a row cannot be decrypted because its storage key is missing";

/// The on-disk state store, which uses sled to index pages of rows.
pub struct SledStore {
    /// The sled database. `None` only while the store is dropped.
    db: Option<PageIndex>,
    value_log: Arc<ValueLog>,
    page_cache: PageCache,
    keys: Keyring,
    dir: PathBuf,
    path: PathBuf,
    writer: Mutex<CommitState>,
    /// The first error, after which the store rejects writes.
    first_error: Mutex<Option<Error>>,
    /// Whether the store has passed its startup checks and is in normal use. If corruption is found
    /// while this is `true`, the store is marked as failed.
    is_serving: AtomicBool,
    did_full_verification: bool,
}

impl SledStore {
    /// Opens or creates an unencrypted database in `dir`.
    ///
    /// If the database is unreadable or does not match what was committed, it is quarantined and
    /// replaced with an empty one.
    ///
    /// # Errors
    /// Returns an error, without quarantining, if the database is locked by another process or was
    /// written by a newer build. The same applies to permission errors and a full or failing disk.
    pub fn open(dir: &Path, config: SledConfig) -> Result<(Self, StateOpenOutcome), Error> {
        Self::open_with(dir, config, &Keyring::unencrypted())
    }

    /// Opens the database like [`SledStore::open`], but encrypts new data with `keys`.
    pub fn open_encrypted(
        dir: &Path,
        config: SledConfig,
        keys: &Keyring,
    ) -> Result<(Arc<Self>, StateOpenOutcome), Error> {
        let (store, outcome) = Self::open_with(dir, config, keys)?;
        let store = Arc::new(store);
        let user: Arc<dyn EncryptedStore> = store.clone();
        keys.register(Arc::downgrade(&user));
        Ok((store, outcome))
    }

    fn open_with(
        dir: &Path,
        config: SledConfig,
        keys: &Keyring,
    ) -> Result<(Self, StateOpenOutcome), Error> {
        fs::create_dir_all(dir).map_err(|error| io_error("create", dir, error))?;
        ensure_not_locked(dir)?;
        match Self::try_open(dir, &config, keys) {
            Ok(store) => Ok((store, StateOpenOutcome::Opened)),
            Err(error) if is_corruption(&error) => {
                let moved_to = quarantine(dir)?;
                metrics::state_rebuilt();
                tracing::error!(
                    %error, ?moved_to,
                    "state database is unreadable, rebuilding it from snapshot and log"
                );
                Ok((Self::try_open(dir, &config, keys)?, StateOpenOutcome::Rebuilt { moved_to }))
            }
            Err(error) => Err(error),
        }
    }

    fn try_open(dir: &Path, config: &SledConfig, keys: &Keyring) -> Result<Self, Error> {
        let (mut store, had_index_digest) = Self::open_index(dir, config, keys)?;
        store.did_full_verification =
            config.verify_rows || !had_index_digest || has_file(dir, VERIFY_MARKER_FILE)?;
        let groups_digest = store.groups_digest();
        match store.did_full_verification {
            true => verify::check_all_groups(&store, &groups_digest)?,
            false => verify::check_group_rows(&store, &groups_digest).map(drop)?,
        }
        if !had_index_digest {
            // Save the digest of the verified index, so that the next startup is fast.
            store.commit_pages(&mut store.writer.lock(), Vec::new())?;
        }
        clear_verification_request(dir)?;
        tracing::info!(verified_all_rows = store.did_full_verification, "state database opened");
        store.is_serving.store(true, Ordering::Relaxed);
        Ok(store)
    }

    /// Opens the database, completes any commit that a crash interrupted, and compares the index
    /// with the digest that the last commit saved. Does not read any rows.
    ///
    /// Also returns whether there was such a digest. If not, the index cannot be trusted until all
    /// rows are verified.
    pub(super) fn open_index(
        dir: &Path,
        config: &SledConfig,
        keys: &Keyring,
    ) -> Result<(Self, bool), Error> {
        let value_log = Arc::new(ValueLog::open(dir)?);
        let db = PageIndex::open(dir, config)?;
        let path = dir.join(DATABASE_FILE);
        let database = File::open(&path).map_err(|error| io_error("open", &path, error))?;
        let (journal, entry) = Journal::open(dir)?;
        sync_all(dir)?;
        let writer = CommitState {
            journal,
            database: Box::new(database),
            sequence: 0,
            groups_digest: Digest::default(),
            index_digest: Digest::default(),
            reencryption: ReencryptPass::default(),
            files: ValueLogWriters::new(&value_log, config),
        };
        let store = Self {
            db: Some(db),
            value_log,
            page_cache: PageCache::new(PAGE_CACHE),
            keys: keys.clone(),
            dir: dir.to_path_buf(),
            path,
            writer: Mutex::new(writer),
            first_error: Mutex::new(None),
            is_serving: AtomicBool::new(false),
            did_full_verification: false,
        };
        store.check_version()?;
        let expected = store.recover(entry)?;
        let actual = store.index().digest();
        if expected.is_some_and(|expected| expected != actual) {
            return Err(store
                .corruption_error("the index does not match the digest saved by the last commit"));
        }
        store.load_change_records(0)?;
        let mut writer = store.writer.lock();
        writer.index_digest = actual;
        writer.files.sweep.resume(&store.directory());
        drop(writer);
        Ok((store, expected.is_some()))
    }

    /// Checks the database's format version, or writes it if the database is new.
    fn check_version(&self) -> Result<(), Error> {
        let has_keys = self.keys.status().is_some();
        let current_version = if has_keys { VERSION } else { VERSION_UNENCRYPTED };
        let Some(row) = self.get_system(&VERSION_KEY)? else {
            if self.with_index(|db| Ok(!db.is_empty()))? {
                return Err(self.corruption_error("the database has data but no format version"));
            }
            return self.put_system(&VERSION_KEY, &current_version.to_be_bytes());
        };
        let version = <[u8; 4]>::try_from(&row[..]).map(u32::from_be_bytes);
        let version = version
            .map_err(|_| self.corruption_error("the format version has an invalid length"))?;
        match version {
            VERSION if has_keys => Ok(()),
            VERSION_UNENCRYPTED if !has_keys => Ok(()),
            // The database was written without encryption, but encryption is now enabled. Store the
            // format version of encrypted databases, because the data written from now on cannot be
            // read without the storage keys.
            VERSION_UNENCRYPTED => self.put_system(&VERSION_KEY, &current_version.to_be_bytes()),
            version => Err(Error::UnsupportedVersion { path: self.path.clone(), version }),
        }
    }

    /// Returns `true` if all rows were read and verified when the store was opened.
    pub fn did_full_verification(&self) -> bool {
        self.did_full_verification
    }

    /// Returns the digest of all group metadata rows as of the last commit.
    pub(super) fn groups_digest(&self) -> Digest {
        self.writer.lock().groups_digest
    }

    fn index(&self) -> &PageIndex {
        self.db.as_ref().expect("the database is open until the store is dropped")
    }

    fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.index().directory.read()
    }

    /// Calls `f` with the sled database. If sled panics, returns an error instead.
    fn with_index<T>(&self, f: impl FnOnce(&PageIndex) -> sled::Result<T>) -> Result<T, Error> {
        catch_sled_panic(|| f(self.index()))
    }

    fn corruption_error(&self, reason: &'static str) -> Error {
        Error::Corruption { path: self.path.clone(), offset: 0, reason }
    }

    /// Reports a malformed page as corruption.
    fn check_page<T>(&self, result: Result<T, Malformed>) -> Result<T, Error> {
        result
            .map_err(|_| self.corruption_error("a page of rows in the state database is malformed"))
    }

    /// Returns a page's encrypted bytes, or `None` if it was moved concurrently.
    fn read_raw_page(&self, (key, stored): &IndexEntry) -> Result<Option<Vec<u8>>, Error> {
        match ValuePointer::decode(key, stored) {
            Some(pointer) => self.read_raw_value(pointer, ReadMode::Disk),
            None => Ok(Some(stored.to_vec())),
        }
    }

    /// Returns the encrypted bytes at `pointer`, or `None` if the value file is missing or too
    /// short.
    fn read_raw_value(
        &self,
        pointer: ValuePointer,
        mode: ReadMode,
    ) -> Result<Option<Vec<u8>>, Error> {
        if mode == ReadMode::NonBlocking {
            return self.value_log.read_from_memory(pointer).map(Some).ok_or(Error::WouldBlock);
        }
        self.value_log.read(pointer).map_err(|error| io_error("read", &self.dir, error))
    }

    /// Runs `read`, and marks the store as failed if it fails.
    fn read<T>(
        &self,
        mode: ReadMode,
        read: impl FnOnce(&mut PageReader<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        read(&mut PageReader::with_mode(self, mode)).inspect_err(|error| {
            if !matches!(error, Error::WouldBlock) {
                self.mark_failed(error);
            }
        })
    }

    /// Verifies and decrypts a stored value. The caller must obtain `keys` before reading the
    /// value. Decryption then succeeds even if the value's storage key is destroyed after the read.
    fn decode_value(&self, key: &[u8], stored: &[u8], keys: &KeyView) -> Result<Bytes, Error> {
        let result = match decode_value(key, stored, keys) {
            // The value's storage key is not in `keys`. It may have been generated after the caller
            // obtained `keys`, so retry with the keyring's present keys.
            Err(ValueDecodeError::KeyMissing) => decode_value(key, stored, &self.keys.view()),
            result => result,
        };
        result.map_err(|error| {
            metrics::state_corruption_found();
            match error {
                ValueDecodeError::Corrupt => {
                    self.corruption_error("row failed its checksum or decryption")
                }
                ValueDecodeError::KeyMissing => self.corruption_error(KEY_MISSING),
            }
        })
    }

    fn has_failed(&self) -> bool {
        self.first_error.lock().is_some()
    }

    fn enter_fail_safe(&self, error: &Error) {
        tracing::error!(%error, "state database failed, rejecting writes until the node restarts");
        metrics::state_failed();
        *self.first_error.lock() = Some(error.clone());
        if let Err(error) = request_verification(&self.dir) {
            tracing::warn!(%error, "cannot mark the state database for verification at startup");
        }
    }
}

impl StateStore for SledStore {
    fn get_with(&self, key: &[u8], mode: ReadMode) -> Result<Option<Bytes>, Error> {
        self.read(mode, |reader| reader.get(key))
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        self.read(ReadMode::Disk, |reader| keys.iter().map(|key| reader.get(key)).collect())
    }

    fn scan_with(
        &self,
        (from, to): (&[u8], &[u8]),
        limit: usize,
        mode: ReadMode,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.read(mode, |reader| reader.scan(from, to, limit))
    }

    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error> {
        self.read(ReadMode::Disk, |reader| reader.keys(from, to, limit))
    }

    fn commit(&self, batch: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Error> {
        check_batch(&batch)?;
        let changes = sort_and_dedup(batch);
        run_low_priority("checkpoint", || {
            let mut writer = self.writer.lock();
            if self.has_failed() {
                return Err(Error::FailSafe);
            }
            self.commit_batch(&mut writer, &changes)
                .inspect_err(|error| self.enter_fail_safe(error))?;
            writer.files.is_fully_compacted = false;
            // If collecting garbage fails, reject later writes but report success for this commit,
            // because its batch is already durable.
            self.collect_garbage(&mut writer).unwrap_or_else(|error| self.enter_fail_safe(&error));
            Ok(())
        })
    }

    fn mark_failed(&self, error: &Error) {
        if self.is_serving.load(Ordering::Relaxed) && !self.has_failed() {
            self.enter_fail_safe(error);
        }
    }

    fn limit_garbage(&self, max_bytes: u64) {
        // A running commit collects garbage itself, and the caller repeats this call.
        let Some(mut writer) = self.writer.try_lock() else { return };
        writer.files.max_garbage = max_bytes;
        if !self.has_failed() && !writer.files.is_fully_compacted {
            self.collect_garbage(&mut writer).unwrap_or_else(|error| self.enter_fail_safe(&error));
        }
    }

    fn disk_bytes(&self) -> u64 {
        self.with_index(PageIndex::disk_bytes).unwrap_or(0) + self.value_log.bytes()
    }

    fn health(&self) -> StoreHealth {
        self.first_error.lock().clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        close_index(self.db.take());
    }
}
