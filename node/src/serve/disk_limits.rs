//! Fits the sizes of a node's files and reserves to the size of its disk
//! (`docs/design/storage.md#full-disks`).

use std::{io, path::Path};

use heliograph_cluster_api::admin::DiskUsage;
use heliograph_storage::SledConfig;

use crate::config::TestHooks;

const MIB: u64 = 1 << 20;
/// The smallest supported disk. On a smaller disk, the reserves hold only a few log entries of the
/// maximum size.
pub(crate) const MIN_DISK_BYTES: u64 = 256 * MIB;
/// The free space that a node keeps on a large disk. It holds eight log segments.
const MAX_MIN_FREE_BYTES: u64 = 512 * MIB;

/// The sizes that depend on the size of the disk, in bytes. A disk of 8 GiB or more limits none of
/// them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskLimits {
    pub(super) segment_bytes: u64,
    pub(super) value_file_bytes: u64,
    pub(super) snapshot_log_bytes: u64,
    pub(super) max_unflushed_bytes: usize,
    pub(super) ballast_bytes: u64,
    pub(crate) min_free_bytes: u64,
}

impl DiskLimits {
    /// Returns the limits for the disk that holds `dir`. A disk of unknown size counts as large.
    pub(crate) fn new(hooks: &TestHooks, dir: &Path) -> Self {
        let total = dir.ancestors().find_map(|dir| measure_disk(dir).ok());
        let total = total.map(|disk| disk.total_bytes).filter(|total| *total > 0);
        let share = |divisor: u64| (total.unwrap_or(u64::MAX) / divisor / MIB).max(1) * MIB;
        let segment_bytes = hooks.log_segment_size.bytes().min(share(128));
        let min_free_bytes = share(8).min(MAX_MIN_FREE_BYTES);
        Self {
            segment_bytes,
            value_file_bytes: SledConfig::default().value_file_bytes.min(share(256)),
            snapshot_log_bytes: hooks.snapshot_log_size.bytes().min(share(32)),
            max_unflushed_bytes: usize::try_from(share(16)).unwrap_or(usize::MAX),
            // Startup needs one segment, and checkpoints must leave room for two more.
            ballast_bytes: (min_free_bytes / 2).clamp(4 * segment_bytes, 8 * segment_bytes),
            min_free_bytes,
        }
    }
}

/// Returns the bytes and inodes of the file system that holds `dir`, but no sizes of files.
pub(crate) fn measure_disk(dir: &Path) -> io::Result<DiskUsage> {
    let stats = rustix::fs::statvfs(dir)?;
    // Exclude the blocks that the file system reserves for root from both the free size and the
    // total size, as the `df` command does.
    let used = stats.f_blocks.saturating_sub(stats.f_bfree);
    Ok(DiskUsage {
        free_bytes: stats.f_bavail * stats.f_frsize,
        total_bytes: (used + stats.f_bavail) * stats.f_frsize,
        free_inodes: stats.f_favail,
        total_inodes: stats.f_files,
        ..DiskUsage::default()
    })
}

/// Returns `true` if the disk has at least this many free bytes and inodes.
pub(crate) fn has_room(disk: DiskUsage, bytes: u64, inodes: u64) -> bool {
    disk.free_bytes >= bytes && (disk.total_inodes == 0 || disk.free_inodes >= inodes)
}
