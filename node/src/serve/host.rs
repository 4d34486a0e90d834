//! Provides the information about this node that the cluster status shows: software version, disk
//! usage and certificate expiry.

use std::{
    fs::Metadata,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use heliograph_cluster_api::admin::{CertificateExpiry, DiskUsage, NodeHost};
use parking_lot::Mutex;

use super::{certificate_reload::CertificateMonitor, disk_limits::measure_disk};

/// Minimum pause between two measurements of the data directory. A disk that another program fills
/// counts as filled by the node for this long.
const MIN_SCAN_PAUSE: Duration = Duration::from_secs(10);
/// Further pause for each file. Reading a file's size takes a few microseconds, so the measurement
/// uses under 1% of a core even with millions of blobs.
const SCAN_PAUSE_PER_FILE: Duration = Duration::from_millis(1);

/// Provides this node's software version, disk usage and certificate expiry for the cluster status.
#[derive(Debug)]
pub(super) struct LocalHost {
    data_dir: PathBuf,
    certificates: Arc<CertificateMonitor>,
    /// The bytes and inodes that the files outside the data directory took at the last measurement.
    foreign: Arc<Mutex<(u64, u64)>>,
    /// Ends the measurements when it is dropped.
    _stop: mpsc::Sender<()>,
}

impl LocalHost {
    pub(super) fn new(data_dir: &Path, certificates: Arc<CertificateMonitor>) -> Self {
        let (dir, foreign) = (data_dir.to_owned(), Arc::<Mutex<_>>::default());
        let (result, (stop, stopped)) = (Arc::clone(&foreign), mpsc::channel());
        let thread = std::thread::Builder::new().name("disk-scan".into());
        if let Err(error) = thread.spawn(move || measure_foreign_files(&dir, &result, &stopped)) {
            tracing::warn!(%error, "cannot measure the data directory, so all files count as its own");
        }
        Self { data_dir: data_dir.to_owned(), certificates, foreign, _stop: stop }
    }
}

impl NodeHost for LocalHost {
    fn version(&self) -> &str {
        env!("CARGO_PKG_VERSION")
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        // Log files are allocated in advance, so their sizes equal the disk space that they use.
        let log_bytes = entries(&self.data_dir.join("log")).map(|(_, file)| file.len()).sum();
        let (foreign_bytes, foreign_inodes) = *self.foreign.lock();
        let disk = measure_disk(&self.data_dir).ok()?;
        Some(DiskUsage { log_bytes, foreign_bytes, foreign_inodes, ..disk })
    }

    fn certificates(&self) -> Vec<CertificateExpiry> {
        self.certificates.expiries()
    }

    fn lacks_client_certificate(&self) -> bool {
        self.certificates.is_waiting_for_acme()
    }
}

/// Updates `result` with the bytes and inodes that are in use outside `dir`, periodically.
fn measure_foreign_files(dir: &Path, result: &Mutex<(u64, u64)>, stop: &mpsc::Receiver<()>) {
    let mut pause = Duration::ZERO;
    while stop.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
        // Measure the disk first, so that a file that the node writes meanwhile is not foreign.
        let (disk, (bytes, inodes)) = (measure_disk(dir).unwrap_or_default(), tree_size(dir));
        *result.lock() = (
            disk.total_bytes.saturating_sub(disk.free_bytes + bytes),
            disk.total_inodes.saturating_sub(disk.free_inodes + inodes),
        );
        pause = MIN_SCAN_PAUSE + SCAN_PAUSE_PER_FILE.mul_f64(inodes as f64);
    }
}

/// Returns the bytes and inodes that the files below `dir` take. Skips files that have disappeared.
fn tree_size(dir: &Path) -> (u64, u64) {
    entries(dir).fold((0, 0), |(bytes, inodes), (path, metadata)| {
        let below = if metadata.is_dir() { tree_size(&path) } else { (0, 0) };
        // `blocks` counts units of 512 bytes.
        (bytes + metadata.blocks() * 512 + below.0, inodes + 1 + below.1)
    })
}

/// Lists `dir`. Skips what cannot be read, because it may have been deleted in the meantime.
fn entries(dir: &Path) -> impl Iterator<Item = (PathBuf, Metadata)> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_reports_log_size_and_free_space() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("log")).unwrap();
        std::fs::write(dir.path().join("log/1"), [0; 100]).unwrap();
        std::fs::write(dir.path().join("log/2"), [0; 23]).unwrap();
        let host = LocalHost::new(dir.path(), Arc::default());
        // The disk also holds this test's binary.
        let disk = heliograph_testkit::eventually_blocking(MIN_SCAN_PAUSE, || {
            host.disk_usage().filter(|disk| disk.foreign_bytes > 0).ok_or("not measured")
        });
        assert_eq!(tree_size(dir.path()).1, 3);
        assert_eq!(disk.log_bytes, 123);
        assert!(disk.free_bytes > 0 && disk.total_bytes > disk.free_bytes);
        assert_eq!(LocalHost::new(Path::new("/nowhere/at/all"), Arc::default()).disk_usage(), None);
    }
}
