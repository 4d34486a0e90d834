//! Snapshot store logic that is shared by every [`SnapshotBackend`].

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    backend::{ListedFile, SnapshotBackend},
    block::{BlockReader, BlockWriter, FinishedFile},
    checksum::{BLOCK_BYTES, CRC_BYTES, has_valid_crc},
    rows::{MAX_APPLIED_BYTES, RowReader, RowWriter},
};
use crate::{
    Error, GroupId, GroupState, Keyring, PendingCheckpoint, ScrubStep, StoreHealth,
    encryption::{EncryptedStore, ReencryptProgress},
    error::{check_size, io_error},
    low_priority::run_low_priority,
    metrics,
    state::Digest,
};

/// Maximum bytes returned by one [`SnapshotStore::read_chunk`] call. This is a few frames on the
/// bulk connection between nodes.
pub const MAX_SNAPSHOT_CHUNK_BYTES: usize = 4 * 1024 * 1024;

/// Number of newer snapshots after which an old snapshot is closed if no peer has read from it in
/// the meantime.
///
/// An old snapshot stays open while a peer is downloading it. An active peer reads at least one
/// chunk in the time it takes to write a snapshot, so this limit affects only stalled peers.
const MAX_IDLE_REPLACEMENTS: u32 = 4;

/// Number of rows fetched from the state store at a time while writing a snapshot. With 64 KiB
/// values, this is at most 16 MiB.
const SCAN_BATCH_ROWS: usize = 256;

/// The name of an unpublished snapshot file in error messages.
pub(super) const TEMP_NAME: &str = "new snapshot";

/// Metadata of a complete snapshot on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotInfo {
    /// The Raft group that the snapshot belongs to.
    pub group: GroupId,
    /// Node-local snapshot id, which increases with each snapshot. Peers assign their own ids to
    /// their copies.
    pub id: u64,
    /// Position of the last Raft log entry that the snapshot includes, as opaque bytes.
    pub applied: Bytes,
    /// Size of the snapshot in bytes, as sent to peers.
    pub bytes: u64,
}

/// Stores the latest complete snapshot of each group on a node. All methods block.
pub struct SnapshotStore {
    pub(super) engine: Arc<SnapshotEngine>,
}

impl SnapshotStore {
    pub(super) fn new(backend: impl SnapshotBackend, keys: Keyring) -> Result<Self, Error> {
        Ok(Self { engine: SnapshotEngine::open(Arc::new(backend), keys)? })
    }

    /// Writes a snapshot on a low-priority thread. Decrypting and re-encrypting all rows takes
    /// seconds of CPU time, which would otherwise delay client requests.
    fn run_write<T: Send>(
        &self,
        write: impl FnOnce() -> Result<T, Error> + Send,
    ) -> Result<T, Error> {
        if self.engine.backend.is_simulated() {
            return write();
        }
        run_low_priority("snapshot", write).inspect_err(|error| self.engine.record_io_error(error))
    }

    /// Returns the group's newest complete snapshot.
    pub fn current(&self, group: GroupId) -> Option<SnapshotInfo> {
        self.engine.groups.lock().get(&group).map(|files| files.current.info.clone())
    }

    /// Writes the pending row changes in `frozen` to the state store, then writes a snapshot of the
    /// group's rows at exactly that log position.
    ///
    /// Once durable, the new snapshot replaces the previous one. No other checkpoint of the group
    /// can start during this call. On failure, the current snapshot is unchanged.
    pub fn write(
        &self,
        state: &GroupState,
        frozen: PendingCheckpoint,
    ) -> Result<SnapshotInfo, Error> {
        self.run_write(|| self.engine.write(state, frozen))
    }

    /// Durably copies a snapshot and makes the copy the current snapshot of group `to`.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the snapshot is no longer available, or
    /// [`Error::Corruption`] if a block is corrupt.
    pub fn copy(&self, info: &SnapshotInfo, to: GroupId) -> Result<SnapshotInfo, Error> {
        self.run_write(|| self.engine.copy(info, to))
    }

    /// Reads and verifies up to `len` bytes at `offset`, capped at [`MAX_SNAPSHOT_CHUNK_BYTES`].
    /// Returns an empty chunk at the end.
    ///
    /// A partly read snapshot stays readable after it is replaced, until one of these happens:
    ///
    /// - It is read to the end.
    /// - It is not read during several more replacements.
    /// - A newer snapshot that is also being read is replaced.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the snapshot is no longer available, or
    /// [`Error::Corruption`] if a block is corrupt.
    pub fn read_chunk(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<Bytes, Error> {
        let snapshot = self.engine.find(info)?;
        snapshot.idle_replacements.store(0, Ordering::Relaxed);
        let chunk = snapshot.reader.read_chunk(offset, len.min(MAX_SNAPSHOT_CHUNK_BYTES))?;
        let is_at_end = offset.saturating_add(chunk.len() as u64) >= info.bytes;
        self.engine.set_pinned(&snapshot, !is_at_end);
        Ok(chunk)
    }

    /// Starts receiving a snapshot of `bytes` bytes from a peer.
    pub fn receive(
        &self,
        group: GroupId,
        applied: Bytes,
        bytes: u64,
    ) -> Result<SnapshotReceiver, Error> {
        SnapshotReceiver::start(&self.engine, group, applied, bytes)
            .inspect_err(|error| self.engine.record_io_error(error))
    }

    /// Verifies the snapshot, then atomically replaces the group's rows with its contents.
    ///
    /// The new rows are loaded in batches under a new key prefix, and one final write switches the
    /// group to that prefix. A crash therefore leaves either the old or the new rows. Row changes
    /// that are only in memory are discarded. The caller must not write rows during this call.
    pub fn install(&self, state: &GroupState, info: &SnapshotInfo) -> Result<(), Error> {
        let snapshot = self.engine.find(info)?;
        open_checked(&snapshot.reader, info.group, &info.applied)?.verify()?;
        let mut rows = open_checked(&snapshot.reader, info.group, &info.applied)?;
        state.replace_rows(|| rows.next_row(), info.applied.clone())?;
        self.engine.set_pinned(&snapshot, false);
        metrics::snapshot_installed();
        Ok(())
    }

    /// Verifies every byte of a snapshot.
    pub fn verify(&self, info: &SnapshotInfo) -> Result<(), Error> {
        let snapshot = self.engine.find(info)?;
        open_checked(&snapshot.reader, info.group, &info.applied)?.verify()
    }

    /// Verifies about `len` bytes at `offset` from disk, capped at [`MAX_SNAPSHOT_CHUNK_BYTES`]. To
    /// continue, advance `offset` by the returned byte count.
    pub fn scrub(&self, info: &SnapshotInfo, offset: u64, len: usize) -> Result<ScrubStep, Error> {
        // The store replaces a group's file only while it holds this lock.
        if let Some(files) = self.engine.groups.lock().get(&info.group) {
            files.current.reader.check_path()?;
        }
        let reader = &self.engine.find(info)?.reader;
        reader.evict_cache(offset, len as u64);
        let bytes = reader.read_chunk(offset, len.min(MAX_SNAPSHOT_CHUNK_BYTES))?.len() as u64;
        let is_last = offset.saturating_add(bytes) >= info.bytes;
        Ok(ScrubStep { bytes, is_last, ..ScrubStep::default() })
    }

    /// Verifies a snapshot and calls `visit` for each row in ascending key order.
    ///
    /// # Errors
    /// Returns [`Error::Corruption`] if the file is corrupt. Rows before the corruption may already
    /// have been visited.
    pub fn for_each_row(
        &self,
        info: &SnapshotInfo,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Error> {
        let snapshot = self.engine.find(info)?;
        let mut rows = open_checked(&snapshot.reader, info.group, &info.applied)?;
        while let Some((key, value)) = rows.next_row()? {
            visit(&key, &value);
        }
        Ok(())
    }

    /// Deletes the group's snapshot when its replica is removed from this node.
    pub fn remove(&self, group: GroupId) {
        if let Some(files) = self.engine.groups.lock().remove(&group) {
            self.engine.backend.remove(&file_name(&files.current.info));
        }
    }

    /// Returns the store's health, which is failed after a snapshot write or sync error. A lack of
    /// space is not a failure.
    pub fn health(&self) -> StoreHealth {
        self.engine.first_error.lock().clone().map_or(StoreHealth::Healthy, StoreHealth::FailSafe)
    }
}

pub(super) struct SnapshotEngine {
    pub(super) backend: Arc<dyn SnapshotBackend>,
    keys: Keyring,
    groups: Mutex<BTreeMap<GroupId, GroupSnapshots>>,
    next_temp_id: AtomicU64,
    /// The first I/O error that occurred while writing a snapshot. After such an error, the
    /// snapshot store reports its health as failed.
    first_error: Mutex<Option<Error>>,
}

/// The open snapshot files of one group.
struct GroupSnapshots {
    current: Arc<Snapshot>,
    /// An older snapshot that a newer one has replaced. Its file is deleted, but stays open because
    /// it is still being read.
    previous: Option<Arc<Snapshot>>,
}

struct Snapshot {
    info: SnapshotInfo,
    reader: BlockReader,
    /// Whether this snapshot must stay readable even if a newer one replaces it. This is true in
    /// two cases: a peer is downloading the snapshot, or the snapshot came from a peer and is not
    /// installed yet.
    is_pinned: AtomicBool,
    /// Number of newer snapshots that were stored for the Raft group since a peer last read from
    /// this snapshot.
    idle_replacements: AtomicU32,
}

impl Snapshot {
    fn new(info: SnapshotInfo, reader: BlockReader, is_pinned: bool, idle: u32) -> Self {
        Self { info, reader, is_pinned: is_pinned.into(), idle_replacements: idle.into() }
    }
}

/// Selects whether a snapshot stays readable after a newer snapshot of the same Raft group is
/// stored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pinning {
    Unpinned,
    /// Keeps the snapshot readable until it is installed, even if a newer snapshot is stored first.
    /// This is used for snapshots received from a peer.
    UntilInstalled,
}

impl SnapshotEngine {
    pub(super) fn record_io_error(&self, error: &Error) {
        // A snapshot that did not fit is deleted, and the previous snapshot stays valid.
        if matches!(error, Error::Io { .. }) && !error.is_out_of_space() {
            tracing::error!(%error, "failed to write snapshot, marking the disk as failed");
            self.first_error.lock().get_or_insert(error.clone());
        }
    }

    /// Opens each Raft group's newest snapshot and deletes its older ones. A snapshot file whose
    /// first or last block is corrupt is quarantined instead of being used.
    fn open(backend: Arc<dyn SnapshotBackend>, keys: Keyring) -> Result<Arc<Self>, Error> {
        let groups = Mutex::new(BTreeMap::new());
        let engine = Arc::new(Self {
            backend,
            keys,
            groups,
            next_temp_id: AtomicU64::new(0),
            first_error: Mutex::new(None),
        });
        let mut snapshots: Vec<Snapshot> = Vec::new();
        for ListedFile { name, file } in engine.backend.list()? {
            let Some((group, id)) = parse_file_name(&name) else {
                continue;
            };
            let result = BlockReader::open(file, engine.backend.path(&name), &engine.keys);
            match result
                .and_then(|reader| Ok((check_first_and_last_block(&reader, group)?, reader)))
            {
                Ok((rows, reader)) => {
                    let applied = rows.applied().clone();
                    let info = SnapshotInfo { group, id, applied, bytes: reader.bytes() };
                    snapshots.push(Snapshot::new(info, reader, false, 0));
                }
                Err(error @ Error::Corruption { .. }) => {
                    tracing::error!(%error, "snapshot is corrupt, quarantining it");
                    engine.backend.quarantine(&name);
                }
                Err(error) => return Err(error),
            }
        }
        snapshots.sort_by_key(|snapshot| snapshot.info.id);
        for snapshot in snapshots {
            let files = GroupSnapshots { current: Arc::new(snapshot), previous: None };
            let older = engine.groups.lock().insert(files.current.info.group, files);
            if let Some(older) = older {
                engine.backend.remove(&file_name(&older.current.info));
            }
        }
        let user: Arc<dyn EncryptedStore> = engine.clone();
        engine.keys.register(Arc::downgrade(&user));
        Ok(engine)
    }

    fn write(&self, state: &GroupState, frozen: PendingCheckpoint) -> Result<SnapshotInfo, Error> {
        let group = state.group();
        let pinned = state.commit_and_pin(frozen)?;
        let applied = pinned.applied().cloned().unwrap_or_default();
        let mut writer = RowWriter::new(self.create_writer()?, group, &applied)?;
        let mut last_key: Option<Bytes> = None;
        let mut digest = Digest::default();
        loop {
            let rows = pinned.rows_after(last_key.as_ref(), SCAN_BATCH_ROWS)?;
            for (key, value) in &rows {
                digest.add(key, value);
                writer.write_row(key, value)?;
            }
            if rows.len() < SCAN_BATCH_ROWS {
                break;
            }
            last_key = rows.into_iter().next_back().map(|(key, _)| key);
        }
        // Check the written rows against the group's digest before using the snapshot. Wrong rows
        // would be permanent, because the log is purged up to this snapshot and peers receive it.
        pinned.verify_digest(digest)?;
        let finished = writer.finish()?.finish()?;
        metrics::snapshot_written(finished.bytes);
        // Publish the new snapshot while `pinned` still locks the Raft group's rows. Without the
        // lock, a newer snapshot could be installed first, and this older snapshot would then
        // replace the newer one.
        let info = self.publish(finished, group, applied, Pinning::Unpinned)?;
        Ok(info)
    }

    fn copy(&self, info: &SnapshotInfo, to: GroupId) -> Result<SnapshotInfo, Error> {
        let mut rows = open_checked(&self.find(info)?.reader, info.group, &info.applied)?;
        let mut writer = RowWriter::new(self.create_writer()?, to, &info.applied)?;
        while let Some((key, value)) = rows.next_row()? {
            writer.write_row(&key, &value)?;
        }
        let finished = writer.finish()?.finish()?;
        metrics::snapshot_written(finished.bytes);
        self.publish(finished, to, info.applied.clone(), Pinning::Unpinned)
    }

    /// Creates a temporary snapshot file that is encrypted with the current key.
    pub(super) fn create_writer(&self) -> Result<BlockWriter, Error> {
        let temp_id = self.next_temp_id.fetch_add(1, Ordering::Relaxed);
        let path = self.backend.path(TEMP_NAME);
        BlockWriter::new(self.backend.create(temp_id)?, path, self.keys.encryptor())
    }

    /// Opens a reader for a finished file that has not been published yet. Errors call the file
    /// `name`.
    pub(super) fn open_reader(
        &self,
        finished: &FinishedFile,
        name: &str,
    ) -> Result<BlockReader, Error> {
        let path = self.backend.path(name);
        let file = finished.file.reader().map_err(|error| io_error("open", &path, error))?;
        BlockReader::open(file, path, &self.keys)
    }

    fn find(&self, info: &SnapshotInfo) -> Result<Arc<Snapshot>, Error> {
        let groups = self.groups.lock();
        let files = groups.get(&info.group).ok_or(Error::SnapshotSuperseded)?;
        let mut candidates = [Some(&files.current), files.previous.as_ref()].into_iter().flatten();
        let found = candidates.find(|snapshot| snapshot.info == *info);
        found.cloned().ok_or(Error::SnapshotSuperseded)
    }

    /// Sets whether a snapshot is still being read or is waiting to be installed. If it is no
    /// longer in use and a newer snapshot has replaced it, its file is closed.
    fn set_pinned(&self, snapshot: &Arc<Snapshot>, is_pinned: bool) {
        snapshot.is_pinned.store(is_pinned, Ordering::Release);
        if is_pinned {
            return;
        }
        if let Some(files) = self.groups.lock().get_mut(&snapshot.info.group) {
            files.previous.take_if(|previous| Arc::ptr_eq(previous, snapshot));
        }
    }

    /// Makes a finished file the group's current snapshot and deletes the previous one.
    pub(super) fn publish(
        &self,
        mut finished: FinishedFile,
        group: GroupId,
        applied: Bytes,
        pinning: Pinning,
    ) -> Result<SnapshotInfo, Error> {
        // Sync the snapshot file before locking the list of all groups' snapshots, because syncing
        // is slow.
        finished.file.sync()?;
        let mut groups = self.groups.lock();
        let id = groups.get(&group).map_or(1, |files| files.current.info.id + 1);
        let name = name(group, id);
        let reader = self.open_reader(&finished, &name)?;
        let info = SnapshotInfo { group, id, applied, bytes: reader.bytes() };
        finished.file.publish(&name)?;
        let is_pinned = pinning == Pinning::UntilInstalled;
        let current = Arc::new(Snapshot::new(info.clone(), reader, is_pinned, 0));
        let mut previous = None;
        if let Some(old) = groups.remove(&group) {
            self.backend.remove(&file_name(&old.current.info));
            let still_in_use = old.previous.filter(|previous| {
                previous.idle_replacements.fetch_add(1, Ordering::Relaxed) < MAX_IDLE_REPLACEMENTS
            });
            let is_current_pinned = old.current.is_pinned.load(Ordering::Acquire);
            // Keep at most one old snapshot open for the peers that are downloading it. If peers
            // are downloading two different old snapshots, close the older one. Its download must
            // then start again.
            previous = is_current_pinned.then_some(old.current).or(still_in_use);
        }
        groups.insert(group, GroupSnapshots { current, previous });
        // Drop the encryptor, which allows the snapshot's storage key to be destroyed. This is safe
        // now that the snapshot is in `groups`, because all snapshots in that map are re-encrypted
        // before their key is destroyed.
        drop(finished.encryptor);
        Ok(info)
    }

    /// Rewrites a snapshot file with the current key. Its name and contents stay the same, so
    /// transfers in progress can continue.
    fn reencrypt_file(&self, snapshot: &Arc<Snapshot>) -> Result<(), Error> {
        let mut writer = self.create_writer()?;
        let mut block_index = 0;
        while let Some(payload) = snapshot.reader.read_payload(block_index)? {
            writer.write(&payload)?;
            block_index += 1;
        }
        let mut finished = writer.finish()?;
        finished.file.sync()?;
        let mut groups = self.groups.lock();
        let files = groups.get_mut(&snapshot.info.group);
        let Some(files) = files.filter(|files| Arc::ptr_eq(&files.current, snapshot)) else {
            // Discard the re-encrypted copy, because the original snapshot was replaced or removed
            // in the meantime.
            return Ok(());
        };
        let name = file_name(&snapshot.info);
        let reader = self.open_reader(&finished, &name)?;
        finished.file.publish(&name)?;
        let is_pinned = snapshot.is_pinned.load(Ordering::Acquire);
        let idle_replacements = snapshot.idle_replacements.load(Ordering::Relaxed);
        files.current =
            Arc::new(Snapshot::new(snapshot.info.clone(), reader, is_pinned, idle_replacements));
        drop(finished.encryptor);
        Ok(())
    }

    /// Quarantines a snapshot that was found to be corrupt.
    fn quarantine(&self, snapshot: &Arc<Snapshot>, error: &Error) {
        tracing::error!(%error, "snapshot is corrupt, quarantining it");
        let mut groups = self.groups.lock();
        let group = snapshot.info.group;
        if groups.get(&group).is_some_and(|files| Arc::ptr_eq(&files.current, snapshot)) {
            groups.remove(&group);
            self.backend.quarantine(&file_name(&snapshot.info));
        }
    }
}

impl EncryptedStore for SnapshotEngine {
    /// Re-encrypts one snapshot file whose key is older than `min_key_id`. This matters for idle
    /// Raft groups, because active groups regularly write new snapshots with the current key.
    fn reencrypt(&self, min_key_id: u32) -> Result<ReencryptProgress, Error> {
        let outdated = {
            let groups = self.groups.lock();
            let mut current = groups.values().map(|files| &files.current);
            current.find(|snapshot| snapshot.reader.key_id() < min_key_id).cloned()
        };
        let Some(snapshot) = outdated else { return Ok(ReencryptProgress::Done) };
        match self.reencrypt_file(&snapshot) {
            Ok(()) => Ok(ReencryptProgress::Reencrypted(snapshot.info.bytes)),
            Err(error @ Error::Corruption { .. }) => {
                self.quarantine(&snapshot, &error);
                Ok(ReencryptProgress::Reencrypted(0))
            }
            Err(error) => Err(error),
        }
    }
}

/// Receives a snapshot from a peer, verifies each block and writes it to a temporary file.
/// Dropping it before `finish` deletes the file.
pub struct SnapshotReceiver {
    engine: Arc<SnapshotEngine>,
    group: GroupId,
    applied: Bytes,
    bytes: u64,
    offset: u64,
    writer: BlockWriter,
    /// Buffer for the partially received block.
    block: Vec<u8>,
    block_index: u64,
    /// Whether a received block failed its checksum. Later blocks are then discarded.
    is_corrupt: bool,
}

impl SnapshotReceiver {
    /// Starts receiving a snapshot of `group` at position `applied` that is `bytes` bytes long.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if `applied` is too long, or [`Error::Io`] if the file cannot be
    /// created.
    fn start(
        engine: &Arc<SnapshotEngine>,
        group: GroupId,
        applied: Bytes,
        bytes: u64,
    ) -> Result<Self, Error> {
        check_size(applied.len(), MAX_APPLIED_BYTES)?;
        let mut writer = engine.create_writer()?;
        // Allow the snapshot file's storage key to be destroyed during the transfer. Otherwise a
        // peer that never finishes the transfer would prevent the destruction of an old key
        // forever.
        writer.pause();
        Ok(Self {
            engine: Arc::clone(engine),
            group,
            applied,
            bytes,
            offset: 0,
            writer,
            block: Vec::with_capacity(BLOCK_BYTES),
            block_index: 0,
            is_corrupt: false,
        })
    }

    fn write_bytes(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let remaining = BLOCK_BYTES - self.block.len();
            let (chunk, rest) = bytes.split_at(bytes.len().min(remaining));
            self.block.extend_from_slice(chunk);
            bytes = rest;
            if self.block.len() == BLOCK_BYTES {
                self.finish_block()?;
            }
        }
        Ok(())
    }

    fn finish_block(&mut self) -> Result<(), Error> {
        self.is_corrupt |= !has_valid_crc(self.block_index, &self.block);
        if !self.is_corrupt {
            self.writer.write(&self.block[..self.block.len() - CRC_BYTES])?;
        }
        self.block_index += 1;
        self.block.clear();
        Ok(())
    }

    fn publish(mut self) -> Result<SnapshotInfo, Error> {
        if self.offset != self.bytes {
            return Err(Error::OutOfOrder { expected: self.offset, actual: self.bytes });
        }
        if !self.block.is_empty() {
            self.finish_block()?;
        }
        if self.is_corrupt {
            return Err(self.writer.corruption_error(self.block_index.saturating_sub(1)));
        }
        if !self.writer.resume(&self.engine.keys) {
            return Err(Error::SnapshotSuperseded);
        }
        let finished = self.writer.finish()?;
        let reader = self.engine.open_reader(&finished, TEMP_NAME)?;
        open_checked(&reader, self.group, &self.applied)?.verify()?;
        self.engine.publish(finished, self.group, self.applied, Pinning::UntilInstalled)
    }

    /// Returns the number of bytes received, which is the offset of the next chunk.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Appends a chunk, whose `offset` must equal [`SnapshotReceiver::offset`]. Any other offset,
    /// such as a duplicate chunk's, fails with [`Error::OutOfOrder`] and has no effect.
    pub fn append(&mut self, offset: u64, chunk: Bytes) -> Result<(), Error> {
        if offset != self.offset {
            return Err(Error::OutOfOrder { expected: self.offset, actual: offset });
        }
        let end = offset + chunk.len() as u64;
        if end > self.bytes {
            return Err(Error::TooLarge { bytes: end as usize, max_bytes: self.bytes as usize });
        }
        self.write_bytes(&chunk).inspect_err(|error| self.engine.record_io_error(error))?;
        self.offset = end;
        Ok(())
    }

    /// Verifies and syncs the received snapshot, and makes it the group's current one.
    ///
    /// # Errors
    /// Returns [`Error::SnapshotSuperseded`] if the storage key was rotated during the transfer,
    /// which must then be repeated. Returns [`Error::Corruption`] if verification fails.
    pub fn finish(self) -> Result<SnapshotInfo, Error> {
        let engine = Arc::clone(&self.engine);
        self.publish().inspect_err(|error| engine.record_io_error(error))
    }
}

/// Opens a reader for a snapshot's rows. Checks that the snapshot belongs to `group` and was taken
/// at the Raft log position `applied`.
pub(super) fn open_checked(
    reader: &BlockReader,
    group: GroupId,
    applied: &Bytes,
) -> Result<RowReader, Error> {
    let rows = RowReader::open(reader.clone())?;
    if rows.group() != group {
        return Err(reader.corruption_error(0, "snapshot belongs to a different group"));
    }
    if rows.applied() != applied {
        return Err(reader.corruption_error(
            0,
            "the snapshot's last applied Raft log position differs from the expected position",
        ));
    }
    Ok(rows)
}

/// Verifies the first and last blocks of a snapshot file. This detects a truncated file, unless the
/// file ends exactly at a block boundary. The other blocks are verified when they are read.
pub(super) fn check_first_and_last_block(
    reader: &BlockReader,
    group: GroupId,
) -> Result<RowReader, Error> {
    let rows = RowReader::open(reader.clone())?;
    if rows.group() != group {
        return Err(reader.corruption_error(0, "snapshot belongs to a different group"));
    }
    let blocks = reader.bytes().div_ceil(BLOCK_BYTES as u64);
    reader.read_payload(blocks.saturating_sub(1))?;
    Ok(rows)
}

fn name(group: GroupId, id: u64) -> String {
    format!("{}-{id}.snapshot", group.0)
}

fn file_name(info: &SnapshotInfo) -> String {
    name(info.group, info.id)
}

pub(super) fn parse_file_name(name: &str) -> Option<(GroupId, u64)> {
    let (group, id) = name.strip_suffix(".snapshot")?.split_once('-')?;
    Some((GroupId(group.parse().ok()?), id.parse().ok()?))
}
