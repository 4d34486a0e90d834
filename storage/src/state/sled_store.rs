//! Rows in sled 0.34: the working set on disk.
//!
//! Opening, reading and failing; a commit is told of in `sled_commit`. sled reports some failures by
//! panicking; a panic is caught and treated as an error. Each value is sealed and ends in a CRC-32C
//! (see `row_seal`).
//!
//! sled passes over a message of its log that it cannot read, and what it then holds is older than
//! what was committed, page by page. So opening makes sure that nothing of that log is missing
//! (`sled_log`), or else reads every row and compares with the digests that the last commits left.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{
    digest::Digest,
    journal::{Journal, sort_and_dedup},
    row_seal::{ValueDecodeError, decode_value},
    sled_commit::CommitState,
    sled_config::{SledConfig, StateOpenOutcome},
    sled_database::{PageIndex, close_index},
    sled_open::{
        DATABASE_FILE, catch_sled_panic, ensure_not_locked, is_corruption, quarantine, sync_all,
    },
    sled_pack::ValueLogWriters,
    sled_pages::PageReader,
    sled_record::ManifestFile,
    sled_reseal::ReencryptPass,
    sled_trust::PreOpenCheck,
    store::{Lookup, StateStore, check_batch},
    values::ValueLog,
    verify,
};
use crate::{
    Error, Keyring, StoreHealth,
    background::run_low_priority,
    error::io_error,
    metrics,
    seal::{EncryptedStore, KeyView},
};

const KEY_MISSING: &str = "the storage key of a row is missing";

/// Rows in sled.
pub struct SledStore {
    /// `None` once it could not be reopened.
    db: RwLock<Option<PageIndex>>,
    pub(super) value_log: Arc<ValueLog>,
    pub(super) keys: Keyring,
    pub(super) dir: PathBuf,
    pub(super) path: PathBuf,
    pub(super) config: SledConfig,
    /// The database file, to look at.
    pub(super) file: File,
    pub(super) manifest: Mutex<ManifestFile>,
    pub(super) writer: Mutex<CommitState>,
    /// The first failure.
    first_error: Mutex<Option<Error>>,
    /// Whether what was opened was found sound: from then on damage is a failure.
    is_serving: AtomicBool,
    did_full_verification: bool,
}

impl SledStore {
    /// Opens the database in `dir`, creating it where there is none. If sled cannot read it, or
    /// what it reads is not what was committed, the directory is moved aside and an empty one
    /// opened.
    ///
    /// Answers an error, and moves nothing, where the reason is not the database's content: it is
    /// open in another process, permissions, a full or failing disk, or a version of a later build.
    pub fn open(dir: &Path, config: SledConfig) -> Result<(Self, StateOpenOutcome), Error> {
        Self::open_with(dir, config, &Keyring::unencrypted())
    }

    /// Like [`SledStore::open`]; what is written is sealed with `keys`.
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
                    "state database is unreadable: rebuilding it from snapshot and log"
                );
                Ok((Self::try_open(dir, &config, keys)?, StateOpenOutcome::Rebuilt { moved_to }))
            }
            Err(error) => Err(error),
        }
    }

    fn try_open(dir: &Path, config: &SledConfig, keys: &Keyring) -> Result<Self, Error> {
        let pre_open_check = PreOpenCheck::run_or_invalidate(dir)?;
        let mut store = Self::open_unverified(dir, config, keys)?;
        let sequence = store.writer.lock().sequence;
        let is_trusted = match pre_open_check {
            Some(pre_open_check) => pre_open_check.matches_opened(dir, sequence)?,
            None => false,
        };
        if !is_trusted {
            store.manifest.lock().invalidate()?;
        }
        store.did_full_verification = config.verify_rows || !is_trusted;
        let groups_digest = store.groups_digest();
        match store.did_full_verification {
            true => verify::check_all_groups(&store, &groups_digest)?,
            false => verify::check_group_rows(&store, &groups_digest).map(drop)?,
        }
        tracing::info!(has_read_rows = store.did_full_verification, "state database opened");
        store.is_serving.store(true, Ordering::Relaxed);
        store.refresh_manifest(sequence)?;
        Ok(store)
    }

    /// Opens the database and finishes what a crash interrupted, but does not look at the rows.
    pub(super) fn open_unverified(
        dir: &Path,
        config: &SledConfig,
        keys: &Keyring,
    ) -> Result<Self, Error> {
        let value_log = Arc::new(ValueLog::open(dir)?);
        let db = PageIndex::open(dir, config)?;
        let path = dir.join(DATABASE_FILE);
        let open = || File::open(&path).map_err(|error| io_error("open", &path, error));
        let (database, file) = (open()?, open()?);
        let (journal, entry) = Journal::open(dir)?;
        let manifest = ManifestFile::open(dir)?;
        sync_all(dir)?;
        let writer = CommitState {
            journal,
            database: Box::new(database),
            sequence: 0,
            groups_digest: Digest::default(),
            log_end: 0,
            replay_start: 0,
            reencryption: ReencryptPass::default(),
            files: ValueLogWriters::new(&value_log),
        };
        let store = Self {
            db: RwLock::new(Some(db)),
            value_log,
            keys: keys.clone(),
            dir: dir.to_path_buf(),
            path,
            config: config.clone(),
            file,
            manifest: Mutex::new(manifest),
            writer: Mutex::new(writer),
            first_error: Mutex::new(None),
            is_serving: AtomicBool::new(false),
            did_full_verification: false,
        };
        store.writer.lock().replay_start = store.replay_start()?;
        store.check_version()?;
        store.recover(entry)?;
        Ok(store)
    }

    /// Whether opening read all rows: it could not tell otherwise that they are those of the last
    /// commit.
    pub fn did_full_verification(&self) -> bool {
        self.did_full_verification
    }

    /// Of all groups' rows, as the last commit left them.
    pub(super) fn groups_digest(&self) -> Digest {
        self.writer.lock().groups_digest
    }

    /// Runs a call of sled; a panic inside is an error.
    pub(super) fn with_index<T>(
        &self,
        f: impl FnOnce(&PageIndex) -> sled::Result<T>,
    ) -> Result<T, Error> {
        let db = self.db.read();
        let db = db.as_ref().ok_or(Error::Closed)?;
        catch_sled_panic(|| f(db))
    }

    pub(super) fn corruption_error(&self, reason: &'static str) -> Error {
        Error::Corruption { path: self.path.clone(), offset: 0, reason }
    }

    /// The value that was stored, once its checksum is verified. `keys` are those there were
    /// before it was read.
    pub(super) fn decode_value(
        &self,
        key: &[u8],
        stored: &[u8],
        keys: &KeyView,
    ) -> Result<Bytes, Error> {
        let result = match decode_value(key, stored, keys) {
            // Sealed with a key that was drawn between the two.
            Err(ValueDecodeError::KeyMissing) => decode_value(key, stored, &self.keys.view()),
            result => result,
        };
        result.map_err(|error| {
            metrics::state_corruption_found();
            match error {
                ValueDecodeError::Corrupt => self.corruption_error("row checksum"),
                ValueDecodeError::KeyMissing => self.corruption_error(KEY_MISSING),
            }
        })
    }

    /// Closes and opens the database, which writes down where replay starts. `look` sees its file while
    /// nobody writes to it.
    pub(super) fn reopen(
        &self,
        while_closed: impl FnOnce() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut db = self.db.write();
        close_index(db.take());
        ensure_not_locked(&self.dir)?;
        while_closed()?;
        *db = Some(PageIndex::open(&self.dir, &self.config)?);
        sync_all(&self.dir)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.first_error.lock().is_some()
    }

    pub(super) fn enter_fail_safe(&self, error: &Error) {
        tracing::error!(%error, "state database failed: fail-safe until the node restarts");
        metrics::state_failed();
        *self.first_error.lock() = Some(error.clone());
        self.invalidate_manifest();
    }
}

impl StateStore for SledStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = PageReader::new(self).get(key);
        value.inspect_err(|error| self.mark_failed(error))
    }

    fn lookup(&self, key: &[u8]) -> Result<Lookup, Error> {
        PageReader::new(self).lookup(key).inspect_err(|error| self.mark_failed(error))
    }

    fn multi_get(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        let mut reader = PageReader::new(self);
        let values: Result<_, Error> = keys.iter().map(|key| reader.get(key)).collect();
        values.inspect_err(|error| self.mark_failed(error))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let rows = PageReader::new(self).scan(from, to, limit);
        rows.inspect_err(|error| self.mark_failed(error))
    }

    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error> {
        let keys = PageReader::new(self).keys(from, to, limit);
        keys.inspect_err(|error| self.mark_failed(error))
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
            // The batch is durable whatever becomes of this.
            let maintenance = self
                .reopen_if_replay_too_long(&mut writer)
                .and_then(|()| self.collect_garbage(&mut writer));
            maintenance.unwrap_or_else(|error| self.enter_fail_safe(&error));
            Ok(())
        })
    }

    fn mark_failed(&self, error: &Error) {
        let is_closed = matches!(error, Error::Closed);
        if self.is_serving() && !is_closed && !self.has_failed() {
            self.enter_fail_safe(error);
        }
    }

    fn disk_bytes(&self) -> u64 {
        self.with_index(PageIndex::disk_bytes).unwrap_or(0) + self.value_log.bytes()
    }

    fn health(&self) -> StoreHealth {
        match &*self.first_error.lock() {
            Some(error) => StoreHealth::FailSafe(error.clone()),
            None => StoreHealth::Healthy,
        }
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        close_index(self.db.get_mut().take());
        if self.is_serving() && !self.has_failed() {
            let sequence = self.writer.get_mut().sequence;
            if let Err(error) = self.refresh_manifest(sequence) {
                tracing::warn!(%error, "the next start reads all rows");
            }
        }
    }
}

#[cfg(test)]
use super::{journal::Change, sled_pack::PageWriter};

#[cfg(test)]
impl SledStore {
    /// The pages that a commit of these changes would write; what is in files is there.
    pub(super) fn build_pages(&self, changes: &[Change]) -> Vec<Change> {
        let mut writer = self.writer.lock();
        let encryptor = self.keys.encryptor();
        let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
        page_writer.apply_changes(changes).unwrap();
        page_writer.finish().unwrap()
    }

    /// Changes a row behind the digests' back, as a page of an earlier time does.
    pub(super) fn overwrite(&self, key: &[u8], value: Option<&[u8]>) {
        let value = value.map(Bytes::copy_from_slice);
        let pages = self.build_pages(&[(Bytes::copy_from_slice(key), value)]);
        self.put_pages_unjournaled(&self.writer.lock(), &pages).unwrap();
    }
}

#[cfg(test)]
#[path = "sled_store_test.rs"]
mod tests;

#[cfg(test)]
#[path = "reseal_test.rs"]
mod reseal_tests;

#[cfg(test)]
#[path = "power_test.rs"]
mod power_tests;

#[cfg(test)]
#[path = "values_test.rs"]
mod values_tests;

#[cfg(test)]
#[path = "pages_test.rs"]
mod pages_tests;
