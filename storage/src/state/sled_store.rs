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
    journal::{Journal, in_order},
    row_seal::{RowError, open_value},
    sled_commit::Writer,
    sled_config::{SledConfig, StateOpen},
    sled_database::{Database, close_database},
    sled_open::{DATABASE_FILE, guarded, is_content, move_aside, refuse_if_locked, sync_all},
    sled_pack::Files,
    sled_pages::PageReader,
    sled_record::RecordFile,
    sled_reseal::Pass,
    sled_trust::Found,
    store::{Lookup, StateStore, check_batch},
    values::ValueFiles,
    verify,
};
use crate::{
    Error, Health, Keyring,
    background::give_way,
    error::io_error,
    metrics,
    seal::{KeyUser, KeyView},
};

const KEY_MISSING: &str = "the storage key of a row is missing";

/// Rows in sled.
pub struct SledStore {
    /// `None` once it could not be reopened.
    db: RwLock<Option<Database>>,
    pub(super) values: Arc<ValueFiles>,
    pub(super) keys: Keyring,
    pub(super) dir: PathBuf,
    pub(super) path: PathBuf,
    pub(super) config: SledConfig,
    /// The database file, to look at.
    pub(super) file: File,
    pub(super) record: Mutex<RecordFile>,
    pub(super) writer: Mutex<Writer>,
    /// The first failure.
    failed: Mutex<Option<Error>>,
    /// Whether what was opened was found sound: from then on damage is a failure.
    is_serving: AtomicBool,
    has_read_rows: bool,
}

impl SledStore {
    /// Opens the database in `dir`, creating it where there is none. If sled cannot read it, or
    /// what it reads is not what was committed, the directory is moved aside and an empty one
    /// opened.
    ///
    /// Answers an error, and moves nothing, where the reason is not the database's content: it is
    /// open in another process, permissions, a full or failing disk, or a version of a later build.
    pub fn open(dir: &Path, config: SledConfig) -> Result<(Self, StateOpen), Error> {
        Self::open_with(dir, config, &Keyring::unsealed())
    }

    /// Like [`SledStore::open`]; what is written is sealed with `keys`.
    pub fn open_sealed(
        dir: &Path,
        config: SledConfig,
        keys: &Keyring,
    ) -> Result<(Arc<Self>, StateOpen), Error> {
        let (store, opened) = Self::open_with(dir, config, keys)?;
        let store = Arc::new(store);
        let user: Arc<dyn KeyUser> = store.clone();
        keys.register(Arc::downgrade(&user));
        Ok((store, opened))
    }

    fn open_with(
        dir: &Path,
        config: SledConfig,
        keys: &Keyring,
    ) -> Result<(Self, StateOpen), Error> {
        fs::create_dir_all(dir).map_err(|error| io_error("create", dir, error))?;
        refuse_if_locked(dir)?;
        match Self::try_open(dir, &config, keys) {
            Ok(store) => Ok((store, StateOpen::Opened)),
            Err(error) if is_content(&error) => {
                let moved_to = move_aside(dir)?;
                metrics::state_rebuilt();
                tracing::error!(
                    %error, ?moved_to,
                    "state database is unreadable: rebuilding it from snapshot and log"
                );
                Ok((Self::try_open(dir, &config, keys)?, StateOpen::Rebuilt { moved_to }))
            }
            Err(error) => Err(error),
        }
    }

    fn try_open(dir: &Path, config: &SledConfig, keys: &Keyring) -> Result<Self, Error> {
        let found = Found::before_open(dir)?;
        let mut store = Self::open_unverified(dir, config, keys)?;
        let sequence = store.writer.lock().sequence;
        let is_sound = match found {
            Some(found) => found.is_what_opened(dir, sequence)?,
            None => false,
        };
        if !is_sound {
            store.record.lock().forget()?;
        }
        store.has_read_rows = config.verify_rows || !is_sound;
        let groups = store.groups_digest();
        match store.has_read_rows {
            true => verify::all(&store, &groups)?,
            false => verify::check_group_rows(&store, &groups).map(drop)?,
        }
        tracing::info!(has_read_rows = store.has_read_rows, "state database opened");
        store.is_serving.store(true, Ordering::Relaxed);
        store.record_as_is(sequence)?;
        Ok(store)
    }

    /// Opens the database and finishes what a crash interrupted, but does not look at the rows.
    pub(super) fn open_unverified(
        dir: &Path,
        config: &SledConfig,
        keys: &Keyring,
    ) -> Result<Self, Error> {
        let values = Arc::new(ValueFiles::open(dir)?);
        let db = Database::open(dir, config)?;
        let path = dir.join(DATABASE_FILE);
        let open = || File::open(&path).map_err(|error| io_error("open", &path, error));
        let (database, file) = (open()?, open()?);
        let (journal, entry) = Journal::open(dir)?;
        let record = RecordFile::open(dir)?;
        sync_all(dir)?;
        let writer = Writer {
            journal,
            database: Box::new(database),
            sequence: 0,
            groups: Digest::default(),
            end: 0,
            replay: 0,
            pass: Pass::default(),
            files: Files::new(&values),
        };
        let store = Self {
            db: RwLock::new(Some(db)),
            values,
            keys: keys.clone(),
            dir: dir.to_path_buf(),
            path,
            config: config.clone(),
            file,
            record: Mutex::new(record),
            writer: Mutex::new(writer),
            failed: Mutex::new(None),
            is_serving: AtomicBool::new(false),
            has_read_rows: false,
        };
        store.writer.lock().replay = store.replay_start()?;
        store.check_version()?;
        store.recover(entry)?;
        Ok(store)
    }

    /// Whether opening read all rows: it could not tell otherwise that they are those of the last
    /// commit.
    pub fn has_read_rows(&self) -> bool {
        self.has_read_rows
    }

    /// Of all groups' rows, as the last commit left them.
    pub(super) fn groups_digest(&self) -> Digest {
        self.writer.lock().groups
    }

    /// Runs a call of sled; a panic inside is an error.
    pub(super) fn call<T>(
        &self,
        call: impl FnOnce(&Database) -> sled::Result<T>,
    ) -> Result<T, Error> {
        let db = self.db.read();
        let db = db.as_ref().ok_or(Error::Closed)?;
        guarded(|| call(db))
    }

    pub(super) fn damage(&self, reason: &'static str) -> Error {
        Error::Damage { path: self.path.clone(), offset: 0, reason }
    }

    /// The value that was stored, once its checksum is verified. `keys` are those there were
    /// before it was read.
    pub(super) fn open_value(
        &self,
        key: &[u8],
        stored: &[u8],
        keys: &KeyView,
    ) -> Result<Bytes, Error> {
        let opened = match open_value(key, stored, keys) {
            // Sealed with a key that was drawn between the two.
            Err(RowError::KeyMissing) => open_value(key, stored, &self.keys.view()),
            opened => opened,
        };
        opened.map_err(|error| {
            metrics::state_damaged();
            match error {
                RowError::Damaged => self.damage("row checksum"),
                RowError::KeyMissing => self.damage(KEY_MISSING),
            }
        })
    }

    /// Closes and opens the database, which writes down where replay starts. `look` sees its file while
    /// nobody writes to it.
    pub(super) fn reopen(&self, look: impl FnOnce() -> Result<(), Error>) -> Result<(), Error> {
        let mut db = self.db.write();
        close_database(db.take());
        refuse_if_locked(&self.dir)?;
        look()?;
        *db = Some(Database::open(&self.dir, &self.config)?);
        sync_all(&self.dir)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_serving.load(Ordering::Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failed.lock().is_some()
    }

    pub(super) fn fail(&self, error: &Error) {
        tracing::error!(%error, "state database failed: fail-safe until the node restarts");
        metrics::state_failed();
        *self.failed.lock() = Some(error.clone());
        self.doubt();
    }
}

impl StateStore for SledStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        let value = PageReader::new(self).get(key);
        value.inspect_err(|error| self.give_up(error))
    }

    fn look_up(&self, key: &[u8]) -> Result<Lookup, Error> {
        PageReader::new(self).look_up(key).inspect_err(|error| self.give_up(error))
    }

    fn get_all(&self, keys: &[&[u8]]) -> Result<Vec<Option<Bytes>>, Error> {
        let mut reader = PageReader::new(self);
        let values: Result<_, Error> = keys.iter().map(|key| reader.get(key)).collect();
        values.inspect_err(|error| self.give_up(error))
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let rows = PageReader::new(self).scan(from, to, limit);
        rows.inspect_err(|error| self.give_up(error))
    }

    fn keys(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Bytes>, Error> {
        let keys = PageReader::new(self).keys(from, to, limit);
        keys.inspect_err(|error| self.give_up(error))
    }

    fn commit(&self, batch: Vec<(Bytes, Option<Bytes>)>) -> Result<(), Error> {
        check_batch(&batch)?;
        let changes = in_order(batch);
        give_way("checkpoint", || {
            let mut writer = self.writer.lock();
            if self.has_failed() {
                return Err(Error::FailSafe);
            }
            self.write(&mut writer, &changes).inspect_err(|error| self.fail(error))?;
            // The batch is durable whatever becomes of this.
            let tidied = self.bound_replay(&mut writer).and_then(|()| self.collect(&mut writer));
            tidied.unwrap_or_else(|error| self.fail(&error));
            Ok(())
        })
    }

    fn give_up(&self, error: &Error) {
        let is_ended = matches!(error, Error::Closed);
        if self.is_serving() && !is_ended && !self.has_failed() {
            self.fail(error);
        }
    }

    fn disk_bytes(&self) -> u64 {
        self.call(Database::disk_bytes).unwrap_or(0) + self.values.bytes()
    }

    fn health(&self) -> Health {
        match &*self.failed.lock() {
            Some(error) => Health::FailSafe(error.clone()),
            None => Health::Sound,
        }
    }
}

impl Drop for SledStore {
    fn drop(&mut self) {
        close_database(self.db.get_mut().take());
        if self.is_serving() && !self.has_failed() {
            let sequence = self.writer.get_mut().sequence;
            if let Err(error) = self.record_as_is(sequence) {
                tracing::warn!(%error, "the next start reads all rows");
            }
        }
    }
}

#[cfg(test)]
use super::{journal::Change, sled_pack::Packer};

#[cfg(test)]
impl SledStore {
    /// The pages that a commit of these changes would write; what is in files is there.
    pub(super) fn pack(&self, changes: &[Change]) -> Vec<Change> {
        let mut writer = self.writer.lock();
        let sealer = self.keys.sealer();
        let mut packer = Packer::new(self, &mut writer.files, &sealer);
        packer.change(changes).unwrap();
        packer.finish().unwrap()
    }

    /// Changes a row behind the digests' back, as a page of an earlier time does.
    pub(super) fn overwrite(&self, key: &[u8], value: Option<&[u8]>) {
        let value = value.map(Bytes::copy_from_slice);
        let pages = self.pack(&[(Bytes::copy_from_slice(key), value)]);
        self.put_outside(&self.writer.lock(), &pages).unwrap();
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
