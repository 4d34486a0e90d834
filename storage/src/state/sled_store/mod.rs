//! The on-disk state store, built on sled 0.34.
//!
//! This module opens and reads the store and handles failures. Writes are in `commit`. sled reports
//! some failures by panicking, so panics are caught and turned into errors. Each value is encrypted
//! and checksummed (see `value_codec`).
//!
//! sled silently skips unreadable messages in its log, which reverts pages to older versions. At
//! startup, the store therefore checks that sled's log is complete (see `log_scan`). If it may not
//! be, all rows are verified against the digests from the last commits.

pub(crate) mod commit;
pub(crate) mod config;
mod fast_open;
mod gc;
pub(crate) mod index;
mod log_scan;
mod manifest;
mod open;
mod page_reader;
mod page_writer;
mod reencrypt;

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
    store::{Lookup, StateStore, check_batch},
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
use fast_open::PreOpenCheck;
use index::{IndexEntry, PageIndex, close_index};
use manifest::ManifestFile;
use open::{
    DATABASE_FILE, catch_sled_panic, ensure_not_locked, is_corruption, quarantine, sync_all,
};
use page_reader::PageReader;
use page_writer::ValueLogWriters;

const KEY_MISSING: &str = "a row cannot be decrypted because its storage key is missing";

/// The on-disk state store, which uses sled to index pages of rows.
pub struct SledStore {
    /// The sled database, or `None` after a failed reopen.
    db: RwLock<Option<PageIndex>>,
    pub(super) value_log: Arc<ValueLog>,
    pub(super) keys: Keyring,
    pub(super) dir: PathBuf,
    pub(super) path: PathBuf,
    pub(super) config: SledConfig,
    /// Read-only handle to sled's database file, for scanning its log.
    pub(super) file: File,
    pub(super) manifest: Mutex<ManifestFile>,
    pub(super) writer: Mutex<CommitState>,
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
        tracing::info!(verified_all_rows = store.did_full_verification, "state database opened");
        store.is_serving.store(true, Ordering::Relaxed);
        store.refresh_manifest(sequence)?;
        Ok(store)
    }

    /// Opens the state database and completes any commit that a crash interrupted. Does not verify
    /// the checksums of the stored rows.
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

    /// Returns `true` if all rows were read and verified when the store was opened.
    pub fn did_full_verification(&self) -> bool {
        self.did_full_verification
    }

    /// Returns the digest of all group metadata rows as of the last commit.
    pub(super) fn groups_digest(&self) -> Digest {
        self.writer.lock().groups_digest
    }

    /// Calls `f` with the sled database. If sled panics, returns an error instead.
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

    /// Returns a page's encrypted bytes, or `None` if it was moved concurrently.
    fn read_raw_page(&self, (key, stored): &IndexEntry) -> Result<Option<Vec<u8>>, Error> {
        match ValuePointer::decode(key, stored) {
            Some(pointer) => self.read_raw_value(pointer),
            None => Ok(Some(stored.to_vec())),
        }
    }

    /// Returns the encrypted bytes at `pointer`, or `None` if the value file is missing or too
    /// short.
    fn read_raw_value(&self, pointer: ValuePointer) -> Result<Option<Vec<u8>>, Error> {
        self.value_log.read(pointer).map_err(|error| io_error("read", &self.dir, error))
    }

    /// Verifies and decrypts a stored value. The caller must obtain `keys` before reading the
    /// value. Decryption then succeeds even if the value's storage key is destroyed after the read.
    pub(super) fn decode_value(
        &self,
        key: &[u8],
        stored: &[u8],
        keys: &KeyView,
    ) -> Result<Bytes, Error> {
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

    /// Closes and reopens sled. This makes sled save its page table, so the next startup has less
    /// of sled's log to replay. Calls `while_closed` between the two steps, when nothing writes to
    /// the files.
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
        tracing::error!(%error, "state database failed, rejecting writes until the node restarts");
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
            // If reopening sled or collecting garbage fails, reject later writes but report success
            // for this commit, because its batch is already durable.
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
                tracing::warn!(
                    %error,
                    "failed to write state manifest, next startup will verify all rows"
                );
            }
        }
    }
}

#[cfg(test)]
use super::journal::Change;
#[cfg(test)]
use page_writer::PageWriter;

#[cfg(test)]
impl SledStore {
    /// Writes the pages and large values for `changes` to their files. Returns the updates that
    /// sled needs in order to point to the new pages, but does not commit these updates.
    pub(super) fn build_pages(&self, changes: &[Change]) -> Vec<Change> {
        let mut writer = self.writer.lock();
        let encryptor = self.keys.encryptor();
        let mut page_writer = PageWriter::new(self, &mut writer.files, &encryptor);
        page_writer.apply_changes(changes).unwrap();
        page_writer.finish().unwrap()
    }

    /// Changes a row without updating the checksums over all rows. Tests use this to simulate an
    /// outdated page on disk.
    pub(super) fn overwrite(&self, key: &[u8], value: Option<&[u8]>) {
        let value = value.map(Bytes::copy_from_slice);
        let pages = self.build_pages(&[(Bytes::copy_from_slice(key), value)]);
        self.put_pages_unjournaled(&self.writer.lock(), &pages).unwrap();
    }
}

#[cfg(test)]
mod tests {
    //! Tests of the sled store with I/O failures, corrupt files and interrupted commits.

    use std::{
        io,
        sync::{
            Arc,
            atomic::{AtomicI32, Ordering},
        },
    };

    use tempfile::TempDir;

    use super::*;
    use crate::state::{
        digest::Digest,
        disk_file::DiskFile,
        journal::{Change, JOURNAL_FILE},
        page::MAX_INLINE_BYTES,
        sled_store::{
            commit::COMMIT_STARTED_KEY,
            open::{VERSION, VERSION_KEY},
        },
        value_codec::encode_system_value,
    };

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn put(key: &str, value: &str) -> Change {
        (bytes(key), Some(bytes(value)))
    }

    fn open(dir: &TempDir) -> (SledStore, StateOpenOutcome) {
        SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap()
    }

    fn rows(store: &SledStore) -> Vec<(Bytes, Bytes)> {
        store.scan(b"a", b"z", 99).unwrap()
    }

    /// A file whose operations fail with the injected `errno` when that is nonzero.
    struct FaultyFile {
        inner: Box<dyn DiskFile>,
        write: Arc<AtomicI32>,
        sync: Arc<AtomicI32>,
    }

    fn check_injected_errno(errno: &AtomicI32) -> io::Result<()> {
        match errno.load(Ordering::SeqCst) {
            0 => Ok(()),
            errno => Err(io::Error::from_raw_os_error(errno)),
        }
    }

    impl DiskFile for FaultyFile {
        fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            check_injected_errno(&self.write)?;
            self.inner.write_all_at(bytes, offset)
        }

        fn set_len(&self, bytes: u64) -> io::Result<()> {
            check_injected_errno(&self.write)?;
            self.inner.set_len(bytes)
        }

        fn sync_data(&self) -> io::Result<()> {
            check_injected_errno(&self.sync)?;
            self.inner.sync_data()
        }
    }

    #[derive(Default)]
    struct Faults {
        journal_write: Arc<AtomicI32>,
        journal_sync: Arc<AtomicI32>,
        database_sync: Arc<AtomicI32>,
        values_create: Arc<AtomicI32>,
        values_write: Arc<AtomicI32>,
        values_sync: Arc<AtomicI32>,
    }

    impl Faults {
        fn inject(&self, store: &mut SledStore) {
            let writer = store.writer.get_mut();
            let wrap =
                |inner, write: &Arc<AtomicI32>, sync: &Arc<AtomicI32>| -> Box<dyn DiskFile> {
                    Box::new(FaultyFile { inner, write: write.clone(), sync: sync.clone() })
                };
            let no_fault = Arc::new(AtomicI32::new(0));
            let null = || Box::new(File::open("/dev/null").unwrap());
            let journal = std::mem::replace(&mut writer.journal.file, null());
            writer.journal.file = wrap(journal, &self.journal_write, &self.journal_sync);
            let database = std::mem::replace(&mut writer.database, null());
            writer.database = wrap(database, &no_fault, &self.database_sync);
            let (create, write, sync) =
                (self.values_create.clone(), self.values_write.clone(), self.values_sync.clone());
            writer.files.values.create_file = Box::new(move |path| {
                check_injected_errno(&create)?;
                let inner = Box::new(File::create_new(path)?);
                Ok(Box::new(FaultyFile { inner, write: write.clone(), sync: sync.clone() }))
            });
        }

        fn clear(&self) {
            for errno in [
                &self.journal_write,
                &self.journal_sync,
                &self.database_sync,
                &self.values_create,
                &self.values_write,
                &self.values_sync,
            ] {
                errno.store(0, Ordering::SeqCst);
            }
        }
    }

    /// Asserts that after `fail`, all commits fail, reads still work, and the failed batch is
    /// atomic across a restart.
    fn assert_commit_enters_fail_safe(fail: impl Fn(&Faults), expected: &str, is_persisted: bool) {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(&dir);
        let faults = Faults::default();
        faults.inject(&mut store);
        store.commit(vec![put("a", "1"), put("b", "1")]).unwrap();
        fail(&faults);
        let large = "2".repeat(2 * MAX_INLINE_BYTES);
        match store.commit(vec![put("a", "2"), put("c", &large)]) {
            Err(Error::Io { operation, .. }) => assert_eq!(operation, expected),
            other => panic!("{other:?}"),
        }
        assert!(matches!(store.health(), StoreHealth::FailSafe(Error::Io { .. })));
        faults.clear();
        assert!(matches!(store.commit(vec![put("d", "3")]), Err(Error::FailSafe)));
        assert_eq!(store.get(b"b").unwrap(), Some(bytes("1")));
        drop(store);
        let (store, outcome) = open(&dir);
        assert_eq!(outcome, StateOpenOutcome::Opened);
        assert!(matches!(store.health(), StoreHealth::Healthy));
        let before = vec![(bytes("a"), bytes("1")), (bytes("b"), bytes("1"))];
        let after =
            vec![(bytes("a"), bytes("2")), (bytes("b"), bytes("1")), (bytes("c"), bytes(&large))];
        assert_eq!(rows(&store), if is_persisted { after } else { before });
        store.commit(vec![put("d", "3")]).unwrap();
    }

    const EIO: i32 = 5;
    const ENOSPC: i32 = 28;

    #[test]
    fn enospc_on_journal_write_enters_fail_safe() {
        let fail = |faults: &Faults| faults.journal_write.store(ENOSPC, Ordering::SeqCst);
        assert_commit_enters_fail_safe(fail, "write", false);
    }

    #[test]
    fn journal_sync_failure_enters_fail_safe() {
        // The batch is already in the page cache when the journal sync fails. After a real power
        // loss, the batch might be lost. This test keeps the page cache, so it expects the batch to
        // survive the restart.
        let fail = |faults: &Faults| faults.journal_sync.store(EIO, Ordering::SeqCst);
        assert_commit_enters_fail_safe(fail, "fdatasync", true);
    }

    #[test]
    fn database_sync_failure_enters_fail_safe() {
        let fail = |faults: &Faults| faults.database_sync.store(EIO, Ordering::SeqCst);
        assert_commit_enters_fail_safe(fail, "fdatasync", true);
    }

    #[test]
    fn enospc_on_value_file_enters_fail_safe() {
        let create = |faults: &Faults| faults.values_create.store(ENOSPC, Ordering::SeqCst);
        assert_commit_enters_fail_safe(create, "create", false);
        let write = |faults: &Faults| faults.values_write.store(ENOSPC, Ordering::SeqCst);
        assert_commit_enters_fail_safe(write, "write", false);
    }

    #[test]
    fn value_file_sync_failure_enters_fail_safe() {
        let fail = |faults: &Faults| faults.values_sync.store(EIO, Ordering::SeqCst);
        assert_commit_enters_fail_safe(fail, "fdatasync", false);
    }

    /// Returns two batches of row changes. The first fills several pages of rows, and the second
    /// changes each of those pages.
    fn two_commits() -> (Vec<Change>, Vec<Change>) {
        let value = "1".repeat(200);
        let first = (0..80).map(|row| put(&format!("k{row:02}"), &value)).collect();
        let change = |row: usize| match row % 3 {
            0 => put(&format!("k{row:02}"), &"2".repeat(row)),
            1 => (bytes(&format!("k{row:02}")), None),
            _ => put(&format!("k{row:02}+"), &value),
        };
        (first, (0..80).step_by(7).map(change).collect())
    }

    /// Simulates a crash during a commit, after the journal is written and the first `applied`
    /// pages are updated in sled. Returns the database directory and the total number of pages in
    /// the commit.
    fn interrupt_commit(applied: usize) -> (TempDir, usize) {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        let (first, second) = two_commits();
        store.commit(first).unwrap();
        let pages = store.build_pages(&second);
        store.writer.lock().journal.write(2, &Digest::default(), &pages).unwrap();
        store.put_system(&COMMIT_STARTED_KEY, &2_u64.to_be_bytes()).unwrap();
        for (key, page) in pages.iter().take(applied) {
            store.with_index(|db| db.set_page(key, page.as_deref())).unwrap();
        }
        drop(store);
        (dir, pages.len())
    }

    #[test]
    fn interrupted_commit_is_replayed_on_open() {
        let mut expected = std::collections::BTreeMap::new();
        let (first, second) = two_commits();
        for (key, value) in first.into_iter().chain(second) {
            match value {
                Some(value) => expected.insert(key, value),
                None => expected.remove(&key),
            };
        }
        let expected: Vec<_> = expected.into_iter().collect();
        let pages = interrupt_commit(0).1;
        assert!(pages > 3, "{pages}");
        for applied in 0..=pages {
            let (dir, _) = interrupt_commit(applied);
            for _ in 0..2 {
                let (store, outcome) = open(&dir);
                assert_eq!(outcome, StateOpenOutcome::Opened);
                assert_eq!(rows(&store), expected);
            }
            let (store, _) = open(&dir);
            store.commit(vec![put("z", "3")]).unwrap();
            drop(store);
            assert_eq!(open(&dir).0.get(b"z").unwrap(), Some(bytes("3")));
        }
    }

    #[test]
    fn torn_journal_of_unapplied_batch_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        store.commit(vec![put("a", "1")]).unwrap();
        let pages = store.build_pages(&[put("a", "2")]);
        store.writer.lock().journal.write(2, &Digest::default(), &pages).unwrap();
        drop(store);
        flip_bit(&dir.path().join("state").join(JOURNAL_FILE), 30);
        let (store, outcome) = open(&dir);
        assert_eq!(outcome, StateOpenOutcome::Opened);
        assert_eq!(rows(&store), [(bytes("a"), bytes("1"))]);
    }

    #[test]
    fn partial_batch_with_corrupt_journal_triggers_rebuild() {
        let (dir, _) = interrupt_commit(1);
        flip_bit(&dir.path().join("state").join(JOURNAL_FILE), 40);
        let (store, outcome) = open(&dir);
        assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
        assert_eq!(rows(&store), []);
    }

    #[test]
    fn database_that_lost_committed_rows_is_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let old = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        store.commit(vec![put("a", "1")]).unwrap();
        drop(store);
        let copy = |name: &str| {
            fs::copy(dir.path().join("state").join(name), old.path().join(name)).unwrap();
        };
        copy(DATABASE_FILE);
        let (store, _) = open(&dir);
        store.commit(vec![put("a", "2")]).unwrap();
        store.commit(vec![put("a", "3")]).unwrap();
        drop(store);
        let state = dir.path().join("state");
        fs::copy(old.path().join(DATABASE_FILE), state.join(DATABASE_FILE)).unwrap();
        for entry in fs::read_dir(&state).unwrap() {
            let path = entry.unwrap().path();
            if path.file_name().unwrap().to_string_lossy().starts_with("snap.") {
                fs::remove_file(path).unwrap();
            }
        }
        let (store, outcome) = open(&dir);
        assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "{outcome:?}");
        assert_eq!(rows(&store), []);
    }

    fn flip_bit(path: &Path, offset: usize) {
        let mut content = fs::read(path).unwrap();
        content[offset] ^= 4;
        fs::write(path, content).unwrap();
    }

    #[test]
    fn unreadable_database_is_quarantined_and_recreated_empty() {
        let garbage: Vec<u8> = (0..200_000_u32)
            .map(|offset| (offset.wrapping_mul(2_654_435_761) >> 24) as u8)
            .collect();
        for name in ["db", "conf", "snapshot"] {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = open(&dir);
            (0..3).for_each(|row| store.commit(vec![put("a", &row.to_string())]).unwrap());
            drop(store);
            drop(open(&dir));
            let state = dir.path().join("state");
            let names = fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().path());
            let snapshot = names.into_iter().find(|path| path.to_string_lossy().contains("snap."));
            let path = if name == "snapshot" { snapshot.unwrap() } else { state.join(name) };
            fs::write(&path, &garbage).unwrap();
            let (store, outcome) = open(&dir);
            let StateOpenOutcome::Rebuilt { moved_to } = outcome else {
                panic!("{name}: {outcome:?}");
            };
            assert!(moved_to.join("db").exists());
            assert_eq!(rows(&store), []);
            store.commit(vec![put("a", "new")]).unwrap();
            drop(store);
            let (store, outcome) = open(&dir);
            assert_eq!(outcome, StateOpenOutcome::Opened);
            assert_eq!(rows(&store), [(bytes("a"), bytes("new"))]);
        }
    }

    #[test]
    fn at_most_two_quarantined_databases_are_retained() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..4 {
            drop(open(&dir));
            fs::write(dir.path().join("state/conf"), "garbage of some length").unwrap();
        }
        drop(open(&dir));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }

    #[test]
    fn locked_database_fails_open_and_is_untouched() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        store.commit(vec![put("a", "1")]).unwrap();
        let second = SledStore::open(&dir.path().join("state"), SledConfig::default());
        assert!(matches!(second, Err(Error::Io { operation: "lock", .. })));
        store.commit(vec![put("b", "1")]).unwrap();
        drop(store);
        assert_eq!(rows(&open(&dir).0).len(), 2);
    }

    #[test]
    fn externally_modified_page_is_reported_as_corruption() {
        // In each case, replace a stored page with a different invalid value. Case 0 uses the page
        // of another key, and case 1 uses garbage bytes. Case 2 uses a value that has a valid
        // checksum but is not a page.
        for case in 0..3 {
            let dir = tempfile::tempdir().unwrap();
            let (store, _) = open(&dir);
            let (batch, _) = two_commits();
            store.commit(batch).unwrap();
            let page =
                |key: Option<&[u8]>| store.with_index(|db| db.page_after(key)).unwrap().unwrap();
            let (first, second) = (page(None), page(Some(b"")));
            let other = encode_system_value(&second.0, b"\x01");
            let stored = [&first.1[..], b"xy", &other][case];
            store.with_index(|db| db.set_page(&second.0, Some(stored))).unwrap();
            assert!(matches!(store.get(&second.0), Err(Error::Corruption { .. })), "case {case}");
            assert!(matches!(store.scan(b"a", b"z", 99), Err(Error::Corruption { .. })));
            assert!(store.get(b"k00").unwrap().is_some());
            // Check that the store rejects writes once it has found the corruption. Writes can
            // succeed again only after the store is reopened and rebuilt.
            assert!(matches!(store.health(), StoreHealth::FailSafe(Error::Corruption { .. })));
            assert!(matches!(store.commit(vec![put("d", "1")]), Err(Error::FailSafe)));
        }
    }

    #[test]
    fn newer_format_version_fails_open_without_quarantine() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        store.put_system(&VERSION_KEY, &(VERSION + 1).to_be_bytes()).unwrap();
        drop(store);
        let outcome = SledStore::open(&dir.path().join("state"), SledConfig::default());
        assert!(
            matches!(outcome, Err(Error::UnsupportedVersion { version, .. }) if version == VERSION + 1)
        );
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn periodic_reopen_preserves_rows_and_advances_replay_start() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let config = SledConfig { max_replay_bytes: Some(500), ..SledConfig::default() };
        let (store, _) = SledStore::open(&state, config).unwrap();
        let replay_starts = || {
            let names = fs::read_dir(&state).unwrap().map(|entry| entry.unwrap().file_name());
            let starts: Vec<_> =
                names.filter(|name| name.to_string_lossy().starts_with("snap.")).collect();
            starts
        };
        let value = "v".repeat(200);
        let mut starts = std::collections::BTreeSet::new();
        for commit in 0..12 {
            store
                .commit((0..8).map(|row| put(&format!("k{commit:02}{row}"), &value)).collect())
                .unwrap();
            assert_eq!(rows(&store).len(), 8 * (commit + 1));
            starts.extend(replay_starts());
        }
        assert!(
            (3..=12).contains(&starts.len()),
            "the position from which sled replays its log should advance periodically, but the \
             positions were {starts:?}"
        );
        assert!(matches!(store.health(), StoreHealth::Healthy));
        drop(store);
        assert_eq!(rows(&open(&dir).0).len(), 96);
    }

    #[test]
    fn reopen_failure_enters_fail_safe() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let config = SledConfig { max_replay_bytes: Some(1), ..SledConfig::default() };
        let (store, _) = SledStore::open(&state, config).unwrap();
        fs::write(state.join("conf"), "garbage of some length").unwrap();
        store.commit(vec![put("a", "1")]).unwrap();
        assert!(matches!(store.health(), StoreHealth::FailSafe(Error::State(_))));
        assert!(matches!(store.commit(vec![put("b", "1")]), Err(Error::FailSafe)));
        assert!(matches!(store.get(b"a"), Err(Error::Closed)));
    }

    /// Returns the number of bytes that `commits` appends to sled's log.
    fn log_bytes_written(store: &SledStore, commits: impl FnOnce(&SledStore)) -> u64 {
        let before = store.writer.lock().log_end;
        commits(store);
        store.writer.lock().log_end - before
    }

    #[test]
    fn small_writes_do_not_rewrite_adjacent_large_values() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(&dir);
        // Use the same key layout as a real shard, where small rows that change often are sorted
        // directly before large rows. In a shard, the small rows track when messages expire, and
        // the large rows detect duplicate messages.
        let part =
            |part: u32| (Bytes::from(format!("b {part}")), Some(Bytes::from(vec![1; 50_000])));
        store.commit((0..7).map(part).collect()).unwrap();
        let bytes = log_bytes_written(&store, |store| {
            for commit in 0..40 {
                let row = |row| {
                    let value = Bytes::from_static(&[2; 30]);
                    (Bytes::from(format!("a {commit:03} {row}")), Some(value))
                };
                store.commit((0..10).map(row).collect()).unwrap();
            }
        });
        // Check that sled writes less than 1 MB for the 40 commits. They contain only 400 rows of
        // 40 bytes, plus two metadata rows per commit. If the neighboring large values were stored
        // in sled too, sled would write about 14 MB.
        assert!(bytes < 1_000_000, "{bytes} bytes");
    }
}

#[cfg(test)]
mod reencrypt_tests;

#[cfg(test)]
mod power_tests;

#[cfg(test)]
mod values_tests;

#[cfg(test)]
mod pages_tests;
