//! Measures `fdatasync` latency, which is a lower bound on the time to accept a message.

use std::{fs::File, io::Write as _, path::Path, time::Duration};

use anyhow::Result;
use rustix::fs::{FallocateFlags, fallocate};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    cluster::run_directory,
    histogram::{LatencyHistogram, LatencySummary},
};

/// The number of bytes that the benchmark writes before each sync. The size is one page, because
/// the Raft log also writes one page for a small batch of entries.
const WRITE_BYTES: usize = 4096;

/// The measured latency of `fdatasync`.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct FsyncReport {
    /// The number of bytes written before each sync.
    pub write_bytes: usize,
    /// The combined latency of a write and its sync.
    pub sync: LatencySummary,
}

/// Measures sync latency in the directory where test clusters store their data.
///
/// # Errors
/// Returns an error if the test file cannot be created, written or synced.
pub async fn run(writes: u32) -> Result<FsyncReport> {
    let directory = run_directory()?;
    tokio::task::spawn_blocking(move || measure(&directory, writes)).await?
}

/// Writes and syncs one page at a time, `writes` times, to a preallocated file in `directory`.
/// Blocks the calling thread.
///
/// # Errors
/// Returns an error if the test file cannot be created, written or synced.
pub fn measure(directory: &Path, writes: u32) -> Result<FsyncReport> {
    let mut file: File = tempfile::tempfile_in(directory)?;
    fallocate(&file, FallocateFlags::empty(), 0, u64::from(writes) * WRITE_BYTES as u64)?;
    file.sync_all()?;
    let histogram = LatencyHistogram::default();
    let page = [0x5a; WRITE_BYTES];
    for _ in 0..writes {
        let started = Instant::now();
        file.write_all(&page)?;
        file.sync_data()?;
        histogram.record(started.elapsed().max(Duration::from_micros(1)));
    }
    Ok(FsyncReport { write_bytes: WRITE_BYTES, sync: histogram.summary() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_sync_is_timed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(measure(dir.path(), 3).unwrap().sync.count, 3);
    }
}
