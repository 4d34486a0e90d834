//! Recovery from disk failures.
//!
//! After a write error, the data in the process's memory and in the kernel's page cache may differ
//! from the data on disk. When the disk works again, the process therefore restarts itself. It uses
//! `exec`, so that a service manager does not see a crash. At startup, the node writes again any
//! data that may not have reached the disk.

use std::{
    fs,
    io::{self, Read as _, Seek as _, Write as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use backon::{BackoffBuilder as _, ExponentialBuilder};

use super::{
    ballast::Ballast,
    disk_limits::{DiskLimits, has_room, measure_disk},
    systemd,
};
use crate::{
    config::Config,
    data_dir::DataDir,
    exit::{ExitError, ExitReason},
};

/// Delays between tests of a failed disk. The first delay is long enough for a temporary error to
/// end, such as a failover of network storage. The maximum limits how long the node takes to notice
/// that the disk works again. Jitter adds up to 100%, so that nodes on shared storage do not all
/// restart at once.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(700))
    .with_max_delay(Duration::from_secs(20))
    .with_jitter()
    .without_max_times();
/// The node counts how many times in a row it has restarted after a disk failure. The count returns
/// to zero when the process has run for this long.
const RESTART_COUNT_RESET_AFTER: Duration = Duration::from_secs(600);
/// Size of the file that is written to test the disk. It is large enough that the file system must
/// use data blocks, and cannot store the content in the inode.
const PROBE_BYTES: usize = 64 << 10;
/// Name of the file that the node writes in its data directory to test whether a failed disk works
/// again.
const PROBE_FILE: &str = "probe";
/// The environment variable that tells a restarted process how many times in a row the node has
/// restarted after a disk failure.
const RESTART_COUNT_ENV: &str = "HELIOGRAPH_DISK_RESTART_COUNT";
/// The free disk space required before a failed disk counts as healthy, as a number of Raft log
/// segment files. There must be room for one full segment and the next one.
const MIN_FREE_SEGMENTS: u64 = 2;
/// The free inodes required before a failed disk counts as healthy. Startup creates about 10 files.
const MIN_FREE_INODES: u64 = 16;

/// Returns how many times in a row the node has restarted after a disk failure. Returns 0 if
/// `uptime` has reached `RESTART_COUNT_RESET_AFTER`.
pub(super) fn restart_count(uptime: Duration) -> u32 {
    let restarts = std::env::var(RESTART_COUNT_ENV).ok().and_then(|text| text.parse().ok());
    if uptime >= RESTART_COUNT_RESET_AFTER { 0 } else { restarts.unwrap_or(0) }
}

/// Runs `open` on a blocking thread. After a disk failure, waits until the disk is healthy and
/// retries.
///
/// # Errors
/// Returns any error from `open` that is not a disk failure.
pub(super) async fn open_when_healthy<T: Send + 'static>(
    config: &Config,
    open: impl Fn() -> Result<T, ExitError> + Send + Sync + 'static,
) -> Result<T, ExitError> {
    let open = Arc::new(open);
    for attempts in 0.. {
        let (open_fn, ballast) = (Arc::clone(&open), Ballast::new(config));
        let result = tokio::task::spawn_blocking(move || {
            ballast.release_if_full();
            open_fn()
        })
        .await;
        match result.context("opening the stores panicked")? {
            Err(failure) if is_disk_failure(&failure) => {
                tracing::error!(%failure, "disk is unhealthy, delaying startup until it recovers");
                // Tell systemd that startup is complete, although the node is not serving.
                // Otherwise an operator's `systemctl start` would keep waiting, when the operator
                // needs to repair the disk.
                systemd::notify_ready("waiting for the disk to recover");
                let probe = DiskProbe { is_initialized: false, ..DiskProbe::new(config, attempts) };
                probe.wait_until_healthy().await;
            }
            result => return result,
        }
    }
    unreachable!("the retry loop only exits by returning")
}

/// A health check that tests the disk by writing and reading a file.
#[derive(Clone, Debug)]
pub(super) struct DiskProbe {
    dir: PathBuf,
    ballast: Ballast,
    min_free_bytes: u64,
    attempts: u32,
    /// Whether the directory must hold the node's files. A restart without them would abandon the
    /// data, and `serve --domain` would set up a new server.
    is_initialized: bool,
}

impl DiskProbe {
    /// Creates a health check for the disk that holds the data directory. `attempts` is the number
    /// of earlier failed recoveries. Each of them doubles the delay before the first check.
    pub(super) fn new(config: &Config, attempts: u32) -> Self {
        let limits = DiskLimits::new(&config.test_hooks, &config.node.data_dir);
        Self {
            dir: config.node.data_dir.clone(),
            ballast: Ballast::new(config),
            min_free_bytes: MIN_FREE_SEGMENTS * limits.segment_bytes,
            attempts,
            is_initialized: true,
        }
    }

    /// Waits until the disk has enough free space and a file can be written, synced and read back.
    pub(super) async fn wait_until_healthy(self) {
        let (mut last_logged, mut was_full) = (None, false);
        for delay in BACKOFF.build().skip(self.attempts as usize) {
            tokio::time::sleep(delay).await;
            let probe = self.clone();
            let result = tokio::task::spawn_blocking(move || probe.check(was_full)).await;
            let Err(error) = result.unwrap_or_else(|panic| Err(io::Error::other(panic))) else {
                return;
            };
            was_full = error.kind() == io::ErrorKind::StorageFull;
            let error = error.to_string();
            if last_logged.as_ref() != Some(&error) {
                tracing::warn!(%error, dir = %self.dir.display(), "disk is still unhealthy");
                last_logged = Some(error);
            }
        }
    }

    /// Tests the disk once. Like [`Ballast::maintain`], which does not run during startup, deletes
    /// the ballast only if the disk was also full at the previous check.
    fn check(&self, was_full: bool) -> io::Result<()> {
        if self.is_initialized && !DataDir::is_initialized(&self.dir) {
            let text = "the node's files were deleted or moved: put them back, or replace the node";
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        }
        if was_full {
            self.ballast.release_if_full();
        }
        let disk = measure_disk(&self.dir)?;
        if !has_room(disk, self.min_free_bytes, MIN_FREE_INODES) {
            let text = format!(
                "{} bytes and {} inodes are free, but {} bytes and {MIN_FREE_INODES} inodes are \
                 required",
                disk.free_bytes, disk.free_inodes, self.min_free_bytes
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        let path = self.dir.join(PROBE_FILE);
        let result = write_and_read(&path).and_then(|()| fs::File::open(&self.dir)?.sync_all());
        let removed = fs::remove_file(&path);
        result.and(removed)
    }
}

fn write_and_read(path: &Path) -> io::Result<()> {
    let mut written = vec![0; PROBE_BYTES];
    getrandom::fill(&mut written).map_err(io::Error::other)?;
    let mut options = fs::File::options();
    let mut file = options.read(true).write(true).create(true).truncate(true).open(path)?;
    file.write_all(&written)?;
    file.sync_all()?;
    file.rewind()?;
    let mut read = Vec::with_capacity(PROBE_BYTES);
    file.read_to_end(&mut read)?;
    if read == written {
        Ok(())
    } else {
        Err(io::Error::other("the probe file was read back with different content"))
    }
}

/// Restarts the binary with `exec`, keeping the arguments and process id. Returns only on failure.
pub(super) fn reexec(restarts: u32) -> ExitError {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "heliograph".into());
    // Execute the binary by its real path if that file exists, because the path determines the
    // process name. Otherwise use `/proc/self/exe`, which works even after the binary was replaced.
    let path = std::env::current_exe().ok().filter(|path| path.is_file());
    let path = path.unwrap_or_else(|| "/proc/self/exe".into());
    let error = Command::new(path)
        .arg0(name)
        .args(arguments)
        .env(RESTART_COUNT_ENV, restarts.saturating_add(1).to_string())
        .exec();
    ExitError::new(ExitReason::RuntimeFailure, error).context("cannot restart the process")
}

/// Returns `true` if `failure` was caused by a disk that is full, read-only or failing. Such a disk
/// may work again later.
fn is_disk_failure(failure: &ExitError) -> bool {
    failure.error().chain().any(|cause| {
        let storage = cause.downcast_ref::<heliograph_storage::Error>();
        let io = cause.downcast_ref::<io::Error>();
        storage.is_some_and(heliograph_storage::Error::is_disk_failure)
            || io.is_some_and(heliograph_storage::is_disk_failure)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(dir: &Path, min_free_bytes: u64) -> DiskProbe {
        let (dir, bytes) = (dir.to_owned(), min_free_bytes);
        let ballast = Ballast { data_dir: dir.clone(), bytes };
        DiskProbe { dir, ballast, min_free_bytes, attempts: 0, is_initialized: false }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_full_disk_deletes_the_ballast() {
        let dir = tempfile::tempdir().unwrap();
        let (probe, ballast) = (probe(dir.path(), u64::MAX), dir.path().join("ballast"));
        fs::create_dir(&ballast).unwrap();
        probe.check(false).unwrap_err();
        assert!(ballast.exists(), "the program that fills the disk must fail first");
        let wait = tokio::time::timeout(Duration::from_secs(60), probe.wait_until_healthy());
        wait.await.unwrap_err();
        assert!(!ballast.exists());
    }

    #[test]
    fn probe_passes_on_healthy_disk_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        probe(dir.path(), 0).check(false).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn probe_fails_on_full_or_missing_disk() {
        let dir = tempfile::tempdir().unwrap();
        let error = probe(dir.path(), u64::MAX).check(false).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(probe(&dir.path().join("gone"), 0).check(false).is_err());
    }
}
