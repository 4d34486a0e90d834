//! The sync watermark: a file that records how far the log has been synced.
//!
//! Recovery uses it to distinguish a torn write from corruption of an acknowledged write. See
//! `docs/design/storage.md#torn-writes` for why it is a separate file. The file has two
//! slots, and the valid slot with the higher write counter counts. Integers are little-endian:
//!
//! ```text
//! "HGSYNCED" │ u32 version │ u32 seed │ u64 write counter │ u64 sequence │ u32 synced offset
//! │ u32 CRC-32C of the preceding bytes
//! ```
//!
//! The watermark is written after the sync that it describes. Even after a power loss, it may lag
//! behind the durable data but is never ahead. Write callbacks do not wait for it.

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    clock::now,
    disk::{Disk, DiskFile},
    format::{u32_at, u64_at},
};
use crate::{Error, error::io_error};

/// Name of the sync watermark file in the log directory.
const WATERMARK_FILE: &str = "synced";
/// Temporary name of the watermark file until it is durable. Opening the log deletes a leftover
/// one.
const TEMP_FILE: &str = "synced.new";
const MAGIC: [u8; 8] = *b"HGSYNCED";
const VERSION: u32 = 1;
const SLOT_BYTES: usize = 40;
/// Number of places in the watermark file that store how far the log is synced. The places are in
/// separate disk pages, and each write goes to the next place. A write that is interrupted by a
/// crash therefore cannot destroy the previous value.
const SLOT_COUNT: u64 = 2;
const SLOT_STRIDE_BYTES: u64 = 4096;
/// Minimum time between syncs of the watermark. After a power loss, corruption in log data written
/// during this window may be mistaken for a torn write.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The offset up to which a log segment has been synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedOffset {
    /// Sequence number of the segment.
    pub(super) sequence: u64,
    /// The segment's random checksum seed. If a segment is lost and a new one gets the same
    /// sequence number, their seeds tell them apart.
    pub(super) seed: u32,
    /// Number of synced bytes in the segment.
    pub(super) bytes: u32,
}

impl SyncedOffset {
    fn encode(&self, generation: u64) -> [u8; SLOT_BYTES] {
        let mut slot = [0; SLOT_BYTES];
        slot[..8].copy_from_slice(&MAGIC);
        slot[8..12].copy_from_slice(&VERSION.to_le_bytes());
        slot[12..16].copy_from_slice(&self.seed.to_le_bytes());
        slot[16..24].copy_from_slice(&generation.to_le_bytes());
        slot[24..32].copy_from_slice(&self.sequence.to_le_bytes());
        slot[32..36].copy_from_slice(&self.bytes.to_le_bytes());
        let crc = crc32c::crc32c(&slot[..36]);
        slot[36..].copy_from_slice(&crc.to_le_bytes());
        slot
    }

    /// Decodes one of the two copies in the watermark file. Returns the copy's write counter and
    /// the synced log offset, or `None` if the copy is invalid.
    fn decode(slot: &[u8; SLOT_BYTES]) -> Option<(u64, SyncedOffset)> {
        let is_valid = slot[..8] == MAGIC
            && u32_at(slot, 8) == VERSION
            && crc32c::crc32c(&slot[..36]) == u32_at(slot, 36);
        is_valid.then(|| {
            let synced = SyncedOffset {
                sequence: u64_at(slot, 24),
                seed: u32_at(slot, 12),
                bytes: u32_at(slot, 32),
            };
            (u64_at(slot, 16), synced)
        })
    }

    /// Reads the latest valid watermark in `dir`. If there is none, recovery relies on the synced
    /// offsets in the log records.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Option<SyncedOffset> {
        let file = disk.open(&dir.join(WATERMARK_FILE)).ok()?;
        let slots = (0..SLOT_COUNT).filter_map(|slot| {
            let mut bytes = [0; SLOT_BYTES];
            file.read_at(&mut bytes, slot * SLOT_STRIDE_BYTES).ok()?;
            SyncedOffset::decode(&bytes)
        });
        slots.max_by_key(|(generation, _)| *generation).map(|(_, synced)| synced)
    }
}

/// The watermark file of an open log. Only the writer thread writes it, but any thread may sync it.
pub(super) struct SyncWatermark {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// Number of writes to the watermark file so far. The file holds the two most recent values,
    /// each with this number, so that recovery can tell which value is newer.
    generation: AtomicU64,
    is_synced: AtomicBool,
    synced_at: Mutex<Option<Instant>>,
}

impl SyncWatermark {
    /// Durably creates the watermark file in `dir` with `synced` as its first value. The file stays
    /// open so that writes continue if the process runs out of file descriptors.
    pub(super) fn create(
        disk: &dyn Disk,
        dir: &Path,
        synced: SyncedOffset,
    ) -> Result<SyncWatermark, Error> {
        let (path, temp_path) = (dir.join(WATERMARK_FILE), dir.join(TEMP_FILE));
        let size = (SLOT_COUNT - 1) * SLOT_STRIDE_BYTES + SLOT_BYTES as u64;
        let file = disk
            .create(&temp_path, size)
            .map_err(|source| io_error("create", &temp_path, source))?;
        let (generation, is_synced) = (AtomicU64::new(0), AtomicBool::new(true));
        let watermark =
            SyncWatermark { path, file, generation, is_synced, synced_at: Mutex::default() };
        watermark.write(synced)?;
        watermark.file.sync_all().map_err(|source| io_error("fsync", &temp_path, source))?;
        watermark.is_synced.store(true, Ordering::Release);
        disk.rename(&temp_path, &watermark.path)
            .map_err(|source| io_error("rename", &temp_path, source))?;
        disk.sync_dir(dir).map_err(|source| io_error("fsync", dir, source))?;
        Ok(watermark)
    }

    /// Writes `synced`, the offset up to which the log has been synced, to the watermark file. Does
    /// not sync the watermark file itself.
    pub(super) fn write(&self, synced: SyncedOffset) -> Result<(), Error> {
        let generation = self.generation.load(Ordering::Relaxed).wrapping_add(1);
        self.generation.store(generation, Ordering::Relaxed);
        let result = self
            .file
            .write_at(&synced.encode(generation), generation % SLOT_COUNT * SLOT_STRIDE_BYTES);
        result.map_err(|source| io_error("write", &self.path, source))?;
        self.is_synced.store(false, Ordering::Release);
        Ok(())
    }

    /// Syncs the watermark file if it has changed, but at most once per `SYNC_INTERVAL`.
    pub(super) fn sync_if_due(&self) -> Result<(), Error> {
        let mut synced_at = self.synced_at.lock();
        if synced_at.is_some_and(|last_sync| now() < last_sync + SYNC_INTERVAL) {
            return Ok(());
        }
        *synced_at = Some(now());
        drop(synced_at);
        self.sync()
    }

    /// Syncs the watermark file if it has changed.
    pub(super) fn sync(&self) -> Result<(), Error> {
        if self.is_synced.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let result = self.file.sync_data();
        result.map_err(|source| io_error("fdatasync", &self.path, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::tests::sim_disk::SimDisk;

    fn synced(bytes: u32) -> SyncedOffset {
        SyncedOffset { sequence: 3, seed: 0xfeed, bytes }
    }

    #[test]
    fn latest_watermark_wins_and_torn_write_falls_back_to_previous() {
        let (disk, dir) = (SimDisk::new(1), Path::new("/log"));
        assert_eq!(SyncedOffset::read(&disk, dir), None);
        for restart in 1..3 {
            let watermark = SyncWatermark::create(&disk, dir, synced(restart * 10))
                .expect("no disk fault is injected");
            assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(restart * 10)));
            for bytes in restart * 10 + 1..restart * 10 + 4 {
                watermark.write(synced(bytes)).expect("no disk fault is injected");
                assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(bytes)));
            }
        }
        let watermark =
            SyncWatermark::create(&disk, dir, synced(22)).expect("no disk fault is injected");
        watermark.write(synced(23)).expect("no disk fault is injected");
        let offset = watermark.generation.load(Ordering::Relaxed) % SLOT_COUNT * SLOT_STRIDE_BYTES;
        watermark.file.write_at(&[0xff], offset + 33).expect("no disk fault is injected");
        assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(22)));
        watermark
            .file
            .write_at(&[0; SLOT_STRIDE_BYTES as usize * 2], 0)
            .expect("no disk fault is injected");
        assert_eq!(SyncedOffset::read(&disk, dir), None);
    }

    #[test]
    fn watermark_sync_is_rate_limited_and_skipped_when_unchanged() {
        let disk = SimDisk::new(1);
        let first = synced(0);
        let watermark = SyncWatermark::create(&disk, Path::new("/log"), first)
            .expect("no disk fault is injected");
        let before = disk.sync_count();
        watermark.sync().expect("no disk fault is injected");
        watermark.sync_if_due().expect("no disk fault is injected");
        assert_eq!(disk.sync_count(), before, "an unchanged watermark should not be synced");
        *watermark.synced_at.lock() = None;
        for bytes in 1..=20 {
            watermark.write(synced(bytes)).expect("no disk fault is injected");
            watermark.sync_if_due().expect("no disk fault is injected");
        }
        assert!(disk.sync_count() < before + 20, "watermark syncs should be rate-limited");
        watermark.sync().expect("no disk fault is injected");
        disk.power_cut();
        assert_eq!(SyncedOffset::read(&disk, Path::new("/log")), Some(synced(20)));
    }
}
