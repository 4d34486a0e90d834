//! Paths of and handles to the segment files of a log.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use super::{disk::DiskFile, format::CrcChain, sync_watermark::SyncedOffset};

/// Returns the path of the segment with this sequence number.
pub(super) fn segment_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.log"))
}

/// A segment file.
#[derive(Clone)]
pub(super) struct Segment {
    /// The file handle, which stays readable even after the segment is deleted.
    pub(super) file: Arc<dyn DiskFile>,
    /// Number of bytes in the segment file that hold log data, excluding unused preallocated space.
    pub(super) bytes: u64,
}

/// The segment that new records are appended to.
pub(super) struct ActiveSegment {
    pub(super) sequence: u64,
    pub(super) epoch: u64,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) chain: CrcChain,
    /// File offset for the next record.
    pub(super) end: u64,
    /// File offset up to which the segment has been synced.
    pub(super) synced: u64,
}

impl ActiveSegment {
    /// Returns how far this segment has been synced, in the form that the watermark file stores for
    /// crash recovery.
    pub(super) fn synced_offset(&self) -> SyncedOffset {
        let bytes = u32::try_from(self.synced).expect("segments are smaller than 4 GiB");
        SyncedOffset { sequence: self.sequence, seed: self.chain.seed, bytes }
    }
}
