//! How far the log is synced, noted in a file beside the segments: it tells a write that never finished
//! from damage to one that was answered. `docs/reference/log-format.md` tells the layout, and
//! `docs/adr/0002-torn-write-or-corruption.md` why it is a file of its own.
//!
//! A note is written after the sync it tells of, so it may be behind what is durable and never ahead of
//! it, whichever of its bytes a power cut leaves. Nobody who is answered waits for it.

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

/// The file, in the log's directory.
const WATERMARK_FILE: &str = "synced";
/// The file before it is durable; an open removes it.
const TEMP_FILE: &str = "synced.new";
const MAGIC: [u8; 8] = *b"HGSYNCED";
const VERSION: u32 = 1;
const SLOT_BYTES: usize = 40;
/// Notes are written to two places in turn, each in a page of its own: one that is torn costs the last
/// note and not the one before.
const SLOT_COUNT: u64 = 2;
const SLOT_STRIDE_BYTES: u64 = 4096;
/// How long a note may wait for a sync of its own: after a power cut so much of the log's end may be
/// damaged without being told from a write that never finished.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Up to where a segment was durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncedOffset {
    /// The segment.
    pub(super) sequence: u64,
    /// What its checksums start from: a later segment may bear the number of one that was lost.
    pub(super) seed: u32,
    /// How many of its bytes.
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

    /// The note and its number; `None` where there is no sound one.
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

    /// What the last sound note in `dir` tells. `None` where there is none: then the log's own records
    /// tell what they can.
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

/// The file of an open log. One thread writes it; any may sync it.
pub(super) struct SyncWatermark {
    path: PathBuf,
    file: Arc<dyn DiskFile>,
    /// That of the last note.
    generation: AtomicU64,
    is_synced: AtomicBool,
    synced_at: Mutex<Option<Instant>>,
}

impl SyncWatermark {
    /// Makes the file in `dir` anew, durably, with this as its first note. It stays open: a log that cannot
    /// open files any more goes on writing.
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

    /// Notes what a sync that has returned made durable.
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

    /// Makes the last note durable, if it is not and the last time is long enough ago.
    pub(super) fn sync_if_due(&self) -> Result<(), Error> {
        let mut synced_at = self.synced_at.lock();
        if synced_at.is_some_and(|last_sync| now() < last_sync + SYNC_INTERVAL) {
            return Ok(());
        }
        *synced_at = Some(now());
        drop(synced_at);
        self.sync()
    }

    /// Makes the last note durable, if it is not.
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
            let watermark =
                SyncWatermark::create(&disk, dir, synced(restart * 10)).expect("the disk is sound");
            assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(restart * 10)));
            for bytes in restart * 10 + 1..restart * 10 + 4 {
                watermark.write(synced(bytes)).expect("the disk is sound");
                assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(bytes)));
            }
        }
        let watermark = SyncWatermark::create(&disk, dir, synced(22)).expect("the disk is sound");
        watermark.write(synced(23)).expect("the disk is sound");
        let offset = watermark.generation.load(Ordering::Relaxed) % SLOT_COUNT * SLOT_STRIDE_BYTES;
        watermark.file.write_at(&[0xff], offset + 33).expect("the disk is sound");
        assert_eq!(SyncedOffset::read(&disk, dir), Some(synced(22)));
        watermark
            .file
            .write_at(&[0; SLOT_STRIDE_BYTES as usize * 2], 0)
            .expect("the disk is sound");
        assert_eq!(SyncedOffset::read(&disk, dir), None);
    }

    #[test]
    fn watermark_sync_is_rate_limited_and_skipped_when_unchanged() {
        let disk = SimDisk::new(1);
        let first = synced(0);
        let watermark =
            SyncWatermark::create(&disk, Path::new("/log"), first).expect("the disk is sound");
        let before = disk.sync_count();
        watermark.sync().expect("the disk is sound");
        watermark.sync_if_due().expect("the disk is sound");
        assert_eq!(disk.sync_count(), before, "there is no news");
        *watermark.synced_at.lock() = None;
        for bytes in 1..=20 {
            watermark.write(synced(bytes)).expect("the disk is sound");
            watermark.sync_if_due().expect("the disk is sound");
        }
        assert!(disk.sync_count() < before + 20, "as many syncs as notes");
        watermark.sync().expect("the disk is sound");
        disk.power_cut();
        assert_eq!(SyncedOffset::read(&disk, Path::new("/log")), Some(synced(20)));
    }
}
