//! The disk: whether it is well, and what is done until it is.
//!
//! After a write error the process does not trust what it has in memory about its files, nor what
//! the kernel's page cache has of them. Once the disk is well it begins anew, as the same process
//! (`exec`), so that a supervisor sees no crash: opening the stores reads and writes again what may
//! not have reached the disk.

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

use super::systemd;
use crate::{
    config::Config,
    exit::{ExitError, ExitReason},
};

/// The pause before the first try: an error that was a moment's (a path that failed over) is over.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The longest pause: a disk that was repaired is noticed this soon.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A process that served this long begins counting its new beginnings anew.
const RESTART_COUNT_RESET_AFTER: Duration = Duration::from_secs(600);
/// What a try writes: more than fits into an inode.
const PROBE_BYTES: usize = 64 << 10;
/// The file it writes to, in the data directory.
const PROBE_FILE: &str = "probe";
/// Tells the new beginning how many there were in a row.
const RESTART_COUNT_ENV: &str = "HELIOGRAPH_BEGUN_ANEW";
/// A segment that is full and the next one, at least, must fit.
const MIN_FREE_SEGMENTS: u64 = 2;

/// How often in a row this process has begun anew.
pub(super) fn restart_count(uptime: Duration) -> u32 {
    let restarts = std::env::var(RESTART_COUNT_ENV).ok().and_then(|text| text.parse().ok());
    if uptime >= RESTART_COUNT_RESET_AFTER { 0 } else { restarts.unwrap_or(0) }
}

/// Runs `open` off the async threads; where the disk is what hinders it, waits until the disk is well
/// and tries again.
///
/// # Errors
/// What `open` answers, if it is not the disk's fault.
pub(super) async fn open_when_healthy<T: Send + 'static>(
    config: &Config,
    open: impl Fn() -> Result<T, ExitError> + Send + Sync + 'static,
) -> Result<T, ExitError> {
    let open = Arc::new(open);
    for attempts in 0.. {
        let open_fn = Arc::clone(&open);
        let result = tokio::task::spawn_blocking(move || open_fn()).await;
        match result.context("opening the stores panicked")? {
            Err(failure) if failure.is_disk_failure() => {
                tracing::error!(%failure, "the disk is not well: the node starts once it is");
                // Whoever waits for the start may have to mend the disk first.
                systemd::notify_ready("waiting until the disk is well");
                DiskProbe::new(config, attempts).wait_until_healthy().await;
            }
            result => return result,
        }
    }
    unreachable!("the disk is tried without end")
}

/// Tries the disk.
#[derive(Clone, Debug)]
pub(super) struct DiskProbe {
    dir: PathBuf,
    min_free_bytes: u64,
    backoff: Duration,
}

impl DiskProbe {
    /// For the data directory of `config`; the more often it was tried in vain before, the longer it
    /// waits.
    pub(super) fn new(config: &Config, attempts: u32) -> Self {
        let storage = &config.storage;
        let segments = MIN_FREE_SEGMENTS * storage.log_segment_size.bytes();
        Self {
            dir: config.node.data_dir.clone(),
            min_free_bytes: storage.disk_free_min.bytes().max(segments),
            backoff: (INITIAL_BACKOFF * 2_u32.saturating_pow(attempts.min(16))).min(MAX_BACKOFF),
        }
    }

    /// Waits until the disk takes a file, makes it durable and gives it back, and has room.
    pub(super) async fn wait_until_healthy(mut self) {
        let mut last_logged = None;
        loop {
            // Nodes on one storage system do not all come back at the same moment.
            let mut jitter = [0];
            getrandom::fill(&mut jitter).expect("the operating system gives randomness after boot");
            let jitter = 0.5 + f64::from(jitter[0]) / 256.0;
            tokio::time::sleep(self.backoff.mul_f64(jitter)).await;
            let probe = self.clone();
            let result = tokio::task::spawn_blocking(move || probe.check()).await;
            let error = match result {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error,
                Err(panic) => io::Error::other(panic),
            };
            let error = error.to_string();
            if last_logged.as_ref() != Some(&error) {
                tracing::warn!(%error, dir = %self.dir.display(), "the disk is not well yet");
                last_logged = Some(error);
            }
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }
    }

    fn check(&self) -> io::Result<()> {
        let stats = rustix::fs::statvfs(&self.dir)?;
        let free = stats.f_bavail * stats.f_frsize;
        if free < self.min_free_bytes {
            let text = format!("{free} bytes are free, {} are needed", self.min_free_bytes);
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        let path = self.dir.join(PROBE_FILE);
        let result = write_and_read(&path).and_then(|()| sync_dir(&self.dir));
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
    if read == written { Ok(()) } else { Err(io::Error::other("the disk gave back other bytes")) }
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()
}

/// Replaces this process by a new one of the same binary, arguments and id. Returns only when that
/// does not work.
pub(super) fn reexec(restarts: u32) -> ExitError {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_else(|| "heliograph".into());
    // The path names the process; the link works where the binary was replaced meanwhile.
    let path = std::env::current_exe().ok().filter(|path| path.is_file());
    let path = path.unwrap_or_else(|| "/proc/self/exe".into());
    let error = Command::new(path)
        .arg0(name)
        .args(arguments)
        .env(RESTART_COUNT_ENV, restarts.saturating_add(1).to_string())
        .exec();
    let error = anyhow::Error::new(error).context("the disk is well, but cannot begin anew");
    ExitError::new(ExitReason::RuntimeFailure, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probe(dir: &Path, min_free_bytes: u64) -> DiskProbe {
        DiskProbe { dir: dir.to_owned(), min_free_bytes, backoff: INITIAL_BACKOFF }
    }

    #[test]
    fn probe_passes_on_healthy_disk_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        probe(dir.path(), 0).check().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn probe_fails_on_full_or_missing_disk() {
        let dir = tempfile::tempdir().unwrap();
        let error = probe(dir.path(), u64::MAX).check().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert!(probe(&dir.path().join("gone"), 0).check().is_err());
    }
}
