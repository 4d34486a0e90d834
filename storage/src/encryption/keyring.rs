//! All storage keys of a node, from the drawing of one to its end.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::{Mutex, RwLock};
use zeroize::Zeroizing;

use super::{
    NO_KEY,
    cipher::{ENCRYPTION_OVERHEAD_BYTES, KEY_BYTES, StorageKey},
    key_disk::{KeyDir, KeyDisk, MemoryKeyDisk, load_into_memory},
    key_file::{DESTROYED_MAGIC, KEY_FILE_BYTES, KeyFile, KeyFileError},
    reencrypt::{EncryptedStore, ReencryptProgress},
};
use crate::{Error, metrics};

/// The first number of a ring is drawn below this: so that a ring that was lost is not taken for
/// the new one, and numbers never run out.
const MAX_FIRST_KEY_ID: u32 = 1 << 30;
/// A stray file with a larger number would leave none for the keys to come.
const MAX_KEY_ID: u32 = 1 << 31;

/// Fills a slice with unpredictable bytes; in production from the operating system.
pub type KeyEntropy = Box<dyn Fn(&mut [u8]) + Send + Sync>;

/// The storage keys of a node. Cloning shares them.
///
/// Numbers count upwards; each open and each rotation draws a new key, with which everything is
/// sealed from then on. A rotation also ends the *key epoch*: what lives under keys of earlier ones
/// is moved forward by [`Keyring::retire_step`], which then destroys them.
#[derive(Clone)]
pub struct Keyring {
    /// `None` seals nothing.
    inner: Option<Arc<Inner>>,
}

struct Inner {
    disk: Box<dyn KeyDisk>,
    entropy: KeyEntropy,
    state: RwLock<State>,
    stores: Mutex<Vec<Weak<dyn EncryptedStore>>>,
    /// One rotation or retirement at a time.
    rotation_lock: Mutex<()>,
    /// There was no key when it was opened.
    is_new: bool,
}

struct State {
    keys: Arc<BTreeMap<u32, Arc<StorageKey>>>,
    current: Arc<StorageKey>,
    /// Where and when the epoch of each key began, by number.
    epochs: BTreeMap<u32, Epoch>,
    /// Files that hold no key (any more), to be removed with the next that is destroyed.
    stale_files: BTreeSet<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Epoch {
    number: u32,
    start_ms: u64,
}

/// How a ring stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyStatus {
    /// The key that seals now.
    pub current: u32,
    /// The oldest key there is: the current one where no other is left.
    pub oldest: u32,
    /// When the current key epoch began, milliseconds since the Unix epoch by this node's clock.
    pub epoch_start_ms: u64,
    /// When the oldest key's epoch began.
    pub oldest_epoch_start_ms: u64,
    /// The first key of the current epoch: earlier ones are to be destroyed.
    pub first_in_epoch: u32,
    /// How many keys there are.
    pub key_count: usize,
}

impl KeyStatus {
    /// Whether keys of earlier epochs are still to be destroyed.
    pub fn is_retiring(&self) -> bool {
        self.oldest < self.first_in_epoch
    }
}

/// What one [`Keyring::retire_step`] did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetirementProgress {
    /// There was nothing to do: only keys of the current epoch are left.
    Complete,
    /// So many bytes were sealed anew; go on.
    Reencrypted(u64),
    /// A store is at it, or a write under an old key is not finished: ask again a little later.
    Waiting,
    /// So many keys were destroyed.
    Destroyed(usize),
}

impl Keyring {
    /// A ring without keys: what is written is not sealed. For tests and tools.
    pub fn unencrypted() -> Keyring {
        Keyring { inner: None }
    }

    /// Opens the keys in `dir`, and draws one for this life of the process. `now_ms` is the wall
    /// clock, which begins the first key epoch.
    ///
    /// # Errors
    /// [`Error::Io`] where the files cannot be read, written or locked (another process has them),
    /// [`Error::UnsupportedVersion`] where a later build wrote one. A damaged key is none of these: what
    /// needs it will be found damaged.
    pub fn open(dir: &Path, entropy: KeyEntropy, now_ms: u64) -> Result<Keyring, Error> {
        Keyring::open_with_disk(Box::new(KeyDir::open(dir)?), entropy, now_ms)
    }

    /// Opens the keys of a stopped node to read what they seal, and changes nothing in `dir`.
    ///
    /// # Errors
    /// As [`Keyring::open`].
    pub fn inspect(dir: &Path, entropy: KeyEntropy) -> Result<Keyring, Error> {
        Keyring::open_with_disk(Box::new(load_into_memory(dir)?), entropy, 0)
    }

    /// Opens the keys on a disk in memory.
    ///
    /// # Errors
    /// [`Error::Closed`] where the disk takes no writes.
    pub fn open_memory(
        disk: &MemoryKeyDisk,
        entropy: KeyEntropy,
        now_ms: u64,
    ) -> Result<Keyring, Error> {
        Keyring::open_with_disk(Box::new(disk.clone()), entropy, now_ms)
    }

    fn open_with_disk(
        disk: Box<dyn KeyDisk>,
        entropy: KeyEntropy,
        now_ms: u64,
    ) -> Result<Keyring, Error> {
        let mut keys = BTreeMap::new();
        let mut epochs = BTreeMap::new();
        let mut stale_files = BTreeSet::new();
        let mut last_id = None;
        for (key_id, content) in disk.list()? {
            if key_id == NO_KEY || key_id >= MAX_KEY_ID {
                continue;
            }
            last_id = last_id.max(Some(key_id));
            match KeyFile::decode(&content) {
                Ok(file) if file.id == key_id => {
                    keys.insert(key_id, Arc::new(StorageKey::new(key_id, &file.secret)));
                    let epoch = Epoch { number: file.epoch, start_ms: file.epoch_start_ms };
                    epochs.insert(key_id, epoch);
                }
                Err(KeyFileError::Destroyed) => drop(stale_files.insert(key_id)),
                Err(KeyFileError::UnsupportedVersion(version)) => {
                    return Err(Error::UnsupportedVersion { path: disk.path(key_id), version });
                }
                Ok(_) | Err(KeyFileError::Invalid) => {
                    let path = disk.path(key_id);
                    tracing::error!(path = %path.display(), "a storage key is damaged");
                    stale_files.insert(key_id);
                }
            }
        }
        let epoch = epochs.values().copied().max_by_key(|epoch: &Epoch| epoch.number);
        let epoch = epoch.unwrap_or(Epoch { number: 1, start_ms: now_ms });
        let key_id = match last_id {
            Some(last_id) => last_id + 1,
            None => {
                let mut random = [0; 4];
                entropy(&mut random);
                u32::from_le_bytes(random) % MAX_FIRST_KEY_ID + 1
            }
        };
        let current = generate_key(&*disk, &entropy, key_id, epoch)?;
        keys.insert(key_id, current.clone());
        epochs.insert(key_id, epoch);
        metrics::storage_keys(keys.len());
        let state = State { keys: Arc::new(keys), current, epochs, stale_files };
        let (state, stores) = (RwLock::new(state), Mutex::new(Vec::new()));
        let is_new = last_id.is_none();
        let inner = Inner { disk, entropy, state, stores, rotation_lock: Mutex::new(()), is_new };
        Ok(Keyring { inner: Some(Arc::new(inner)) })
    }

    /// How the ring stands; `None` where nothing is sealed.
    pub fn status(&self) -> Option<KeyStatus> {
        let state = self.inner.as_ref()?.state.read();
        let current = state.current.id();
        let epoch = state.epochs[&current];
        let (oldest, oldest_epoch) =
            state.epochs.first_key_value().expect("the current key is among them");
        let first_of_epoch =
            state.epochs.iter().find(|(_, key_epoch)| key_epoch.number == epoch.number);
        Some(KeyStatus {
            current,
            oldest: *oldest,
            epoch_start_ms: epoch.start_ms,
            oldest_epoch_start_ms: oldest_epoch.start_ms,
            first_in_epoch: first_of_epoch.map_or(current, |(first_id, _)| *first_id),
            key_count: state.keys.len(),
        })
    }

    /// Ends the key epoch: a new key seals from now on. Blocks on the disk.
    ///
    /// # Errors
    /// When the key cannot be made durable: the epoch goes on.
    pub fn rotate(&self, now_ms: u64) -> Result<(), Error> {
        let Some(inner) = &self.inner else { return Ok(()) };
        let _guard = inner.rotation_lock.lock();
        let (key_id, epoch) = {
            let state = inner.state.read();
            let current = state.current.id();
            let last_id = state.stale_files.last().copied().unwrap_or(current).max(current);
            let epoch = state.epochs[&current].number.saturating_add(1);
            (last_id + 1, Epoch { number: epoch, start_ms: now_ms })
        };
        let key = generate_key(&*inner.disk, &inner.entropy, key_id, epoch)?;
        let mut state = inner.state.write();
        Arc::make_mut(&mut state.keys).insert(key_id, key.clone());
        state.epochs.insert(key_id, epoch);
        state.current = key;
        metrics::storage_keys(state.keys.len());
        Ok(())
    }

    /// Takes one step towards destroying the keys of earlier epochs: lets each store move forward
    /// what lives under them, and destroys them when all stores have. Blocks on the disk, for tens
    /// of milliseconds; ask again until it answers [`RetirementProgress::Complete`].
    ///
    /// # Errors
    /// When a store or the key directory fails: no key was destroyed that anything needs.
    pub fn retire_step(&self) -> Result<RetirementProgress, Error> {
        let Some(inner) = &self.inner else { return Ok(RetirementProgress::Complete) };
        let _guard = inner.rotation_lock.lock();
        let first_id = self.status().map_or(0, |status| status.first_in_epoch);
        if !inner.has_keys_below(first_id) {
            return Ok(RetirementProgress::Complete);
        }
        // Nobody begins to seal with an old key; once nobody does, the stores' books are complete.
        if inner.state.read().keys.range(..first_id).any(|(_, key)| key.is_in_use()) {
            return Ok(RetirementProgress::Waiting);
        }
        let stores = inner.stores.lock().clone();
        let mut is_waiting = false;
        for store in stores {
            // What a store that is closed needs, nobody can tell.
            let store = store.upgrade().ok_or(Error::Closed)?;
            match store.reencrypt(first_id)? {
                ReencryptProgress::Reencrypted(bytes) => {
                    metrics::bytes_reencrypted(bytes);
                    return Ok(RetirementProgress::Reencrypted(bytes));
                }
                ReencryptProgress::InProgress => is_waiting = true,
                ReencryptProgress::Done => {}
            }
        }
        if is_waiting {
            return Ok(RetirementProgress::Waiting);
        }
        inner.destroy_below(first_id).map(RetirementProgress::Destroyed)
    }

    /// Shows the age of the oldest key, by the wall clock.
    pub fn record_metrics(&self, now_ms: u64) {
        if let Some(status) = self.status() {
            metrics::oldest_key_age(now_ms.saturating_sub(status.oldest_epoch_start_ms));
        }
    }

    /// Whether there was no key before this process: what is sealed is not damaged then, its keys
    /// are elsewhere.
    pub(crate) fn is_new(&self) -> bool {
        self.inner.as_ref().is_none_or(|inner| inner.is_new)
    }

    /// Makes a store known that seals with these keys.
    pub(crate) fn register(&self, store: Weak<dyn EncryptedStore>) {
        if let Some(inner) = &self.inner {
            inner.stores.lock().push(store);
        }
    }

    /// The current key, to seal with. Taken for one write, and dropped when that is in the books.
    pub(crate) fn encryptor(&self) -> Encryptor {
        let key = self.inner.as_ref().map(|inner| {
            // Under the lock: after a rotation nobody begins to seal with the key before.
            let state = inner.state.read();
            state.current.acquire();
            state.current.clone()
        });
        Encryptor { key, is_paused: false }
    }

    /// Lets a paused sealer seal on; `false` where its key may be destroyed by now, or is about
    /// to be: what it has sealed is lost.
    pub(crate) fn resume(&self, encryptor: &mut Encryptor) -> bool {
        let (Some(inner), Some(key)) = (&self.inner, &encryptor.key) else { return true };
        let state = inner.state.read();
        let epoch = state.epochs.get(&key.id()).map(|epoch| epoch.number);
        let is_current = epoch == Some(state.epochs[&state.current.id()].number);
        if is_current && encryptor.is_paused {
            key.acquire();
            encryptor.is_paused = false;
        }
        is_current
    }

    /// All keys as they are now, to open with: they stay at hand while the view lives.
    pub(crate) fn view(&self) -> KeyView {
        let keys = self.inner.as_ref().map(|inner| inner.state.read().keys.clone());
        KeyView { keys: keys.unwrap_or_default() }
    }
}

impl Inner {
    fn has_keys_below(&self, first_id: u32) -> bool {
        let state = self.state.read();
        state.keys.range(..first_id).next().is_some()
            || state.stale_files.range(..first_id).next().is_some()
    }

    fn destroy_below(&self, first_id: u32) -> Result<usize, Error> {
        let to_destroy: BTreeSet<u32> = {
            let state = self.state.read();
            let stale_files = state.stale_files.range(..first_id).copied();
            stale_files.chain(state.keys.range(..first_id).map(|(key_id, _)| *key_id)).collect()
        };
        let mut destroyed = 0;
        for key_id in to_destroy {
            let mut filler = Zeroizing::new([0; KEY_FILE_BYTES]);
            (self.entropy)(&mut filler[..]);
            filler[..DESTROYED_MAGIC.len()].copy_from_slice(&DESTROYED_MAGIC);
            self.disk.destroy(key_id, &filler[..])?;
            let mut state = self.state.write();
            state.stale_files.remove(&key_id);
            state.epochs.remove(&key_id);
            destroyed += usize::from(Arc::make_mut(&mut state.keys).remove(&key_id).is_some());
            metrics::storage_keys(state.keys.len());
        }
        metrics::keys_destroyed(destroyed);
        tracing::info!(destroyed, "storage keys of an earlier epoch are destroyed");
        Ok(destroyed)
    }
}

/// Draws a key and makes it durable.
fn generate_key(
    disk: &dyn KeyDisk,
    entropy: &KeyEntropy,
    key_id: u32,
    epoch: Epoch,
) -> Result<Arc<StorageKey>, Error> {
    let mut secret = Zeroizing::new([0; KEY_BYTES]);
    entropy(&mut secret[..]);
    let file = KeyFile { id: key_id, epoch: epoch.number, epoch_start_ms: epoch.start_ms, secret };
    disk.create(key_id, &file.encode())?;
    Ok(Arc::new(StorageKey::new(key_id, &file.secret)))
}

impl std::fmt::Debug for Keyring {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Keyring").field(&self.status()).finish()
    }
}

/// Seals with one key, which is not destroyed as long as this lives.
pub(crate) struct Encryptor {
    key: Option<Arc<StorageKey>>,
    is_paused: bool,
}

impl Encryptor {
    /// The key's number; [`NO_KEY`] where nothing is sealed.
    pub(crate) fn key(&self) -> u32 {
        self.key.as_ref().map_or(NO_KEY, |key| key.id())
    }

    /// What sealing adds to a body.
    pub(crate) fn overhead(&self) -> usize {
        if self.key.is_some() { ENCRYPTION_OVERHEAD_BYTES } else { 0 }
    }

    /// Keeps no key from being destroyed until [`Keyring::resume`]: for what may never be finished.
    pub(crate) fn pause(&mut self) {
        if let Some(key) = self.key.as_ref().filter(|_| !self.is_paused) {
            key.release();
        }
        self.is_paused = true;
    }

    /// A number that no other call with this key answers.
    pub(crate) fn next_counter(&self) -> u64 {
        self.key.as_ref().map_or(0, |key| key.next_counter())
    }

    /// Appends `plain` to `out`, sealed for the place that `aad` names.
    pub(crate) fn encrypt(&self, aad: &[u8], plaintext: &[u8], out: &mut Vec<u8>) {
        match &self.key {
            Some(key) => key.encrypt(aad, plaintext, out),
            None => out.extend_from_slice(plaintext),
        }
    }
}

impl Drop for Encryptor {
    fn drop(&mut self) {
        self.pause();
    }
}

/// Keys to open with.
#[derive(Clone, Default)]
pub(crate) struct KeyView {
    keys: Arc<BTreeMap<u32, Arc<StorageKey>>>,
}

impl KeyView {
    /// This key alone, so that holding it keeps no other in memory.
    pub(crate) fn restrict_to(&self, key: u32) -> KeyView {
        let found = self.keys.get_key_value(&key);
        let keys = found.map(|(key_id, key)| (*key_id, key.clone())).into_iter().collect();
        KeyView { keys: Arc::new(keys) }
    }

    /// Whether what is sealed with `key` can be opened.
    pub(crate) fn contains(&self, key_id: u32) -> bool {
        key_id == NO_KEY || self.keys.contains_key(&key_id)
    }

    /// Opens `sealed` in place. `None` where the key is missing or it is not what was sealed.
    pub(crate) fn decrypt_in_place<'a>(
        &self,
        key_id: u32,
        aad: &[u8],
        encrypted: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        match key_id {
            NO_KEY => Some(encrypted),
            key_id => self.keys.get(&key_id)?.decrypt_in_place(aad, encrypted),
        }
    }

    /// As [`KeyView::decrypt_in_place`] of what is sealed, but leaves it as it is and answers the body in memory of
    /// its own.
    pub(crate) fn decrypt(&self, key_id: u32, aad: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        self.keys.get(&key_id)?.decrypt(aad, encrypted)
    }
}
