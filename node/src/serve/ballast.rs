//! Files without content that a node deletes when another program has filled its disk.
//!
//! The freed bytes and inodes let the node start, and process the acknowledgments and deletions
//! that free more. The node creates the files again when there is room.

use std::{
    fs::{self, File},
    io,
    path::PathBuf,
    time::Duration,
};

use super::disk_limits::{DiskLimits, has_room, measure_disk};
use crate::config::Config;

/// Number of files, and therefore of inodes. Startup creates about 10 files.
const FILES: u64 = 64;
/// Interval between checks. The disk must be full at two checks in a row, so that the program that
/// filled it fails first, and does not take the freed space too.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The `ballast` directory in a node's data directory.
#[derive(Clone, Debug)]
pub(super) struct Ballast {
    pub(super) data_dir: PathBuf,
    pub(super) bytes: u64,
}

impl Ballast {
    pub(super) fn new(config: &Config) -> Self {
        let data_dir = config.node.data_dir.clone();
        Self { bytes: DiskLimits::new(&config.test_hooks, &data_dir).ballast_bytes, data_dir }
    }

    /// Deletes the files if the disk is full, and creates them if it has room. Never returns.
    pub(super) async fn maintain(self) {
        let mut was_full = false;
        loop {
            let ballast = self.clone();
            let check = tokio::task::spawn_blocking(move || {
                if was_full {
                    ballast.release_if_full();
                } else if let Err(error) = ballast.create_if_room() {
                    tracing::debug!(%error, "failed to create the ballast files, will retry");
                }
                ballast.is_disk_full()
            });
            was_full = check.await.unwrap_or(false);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Deletes the files if the node needs their space. Blocks on disk I/O.
    pub(super) fn release_if_full(&self) {
        if self.is_disk_full() && fs::remove_dir_all(self.dir()).is_ok() {
            tracing::warn!(bytes = self.bytes, "disk is full, deleted the ballast files");
        }
    }

    fn is_disk_full(&self) -> bool {
        measure_disk(&self.data_dir)
            .is_ok_and(|disk| !has_room(disk, self.bytes / 4 * 3, FILES / 2))
    }

    fn create_if_room(&self) -> io::Result<()> {
        // The large file is written last, so its size shows that all files exist.
        let large = self.dir().join("0");
        if fs::metadata(&large).is_ok_and(|file| file.len() == self.bytes)
            || !has_room(measure_disk(&self.data_dir)?, 2 * self.bytes, 4 * FILES)
        {
            return Ok(());
        }
        if !self.dir().exists() {
            fs::create_dir(self.dir())?;
        }
        for number in 1..FILES {
            File::create(self.dir().join(number.to_string()))?;
        }
        heliograph_platform::preallocate(&File::create(large)?, self.bytes)
    }

    fn dir(&self) -> PathBuf {
        self.data_dir.join("ballast")
    }
}
