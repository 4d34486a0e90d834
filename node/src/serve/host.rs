//! Provides the information about this node that the cluster status shows: software version, disk
//! usage and certificate expiry.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use heliograph_cluster_api::admin::{CertificateExpiry, DiskUsage, NodeHost};

use super::{certificate_reload::CertificateMonitor, disk_limits::measure_disk};

/// Provides this node's software version, disk usage and certificate expiry for the cluster status.
#[derive(Debug)]
pub(super) struct LocalHost {
    data_dir: PathBuf,
    certificates: Arc<CertificateMonitor>,
}

impl LocalHost {
    pub(super) fn new(data_dir: &Path, certificates: Arc<CertificateMonitor>) -> Self {
        Self { data_dir: data_dir.to_owned(), certificates }
    }
}

impl NodeHost for LocalHost {
    fn version(&self) -> &str {
        env!("CARGO_PKG_VERSION")
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        let log_bytes = dir_size(&self.data_dir.join("log")).unwrap_or(0);
        Some(DiskUsage { log_bytes, ..measure_disk(&self.data_dir).ok()? })
    }

    fn certificates(&self) -> Vec<CertificateExpiry> {
        self.certificates.expiries()
    }

    fn lacks_client_certificate(&self) -> bool {
        self.certificates.is_waiting_for_acme()
    }
}

/// Returns the total size of the files in `dir`. For the Raft log, this equals the disk space used,
/// because the space for log files is allocated in advance.
fn dir_size(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        // Count a file as 0 bytes if its size cannot be read, because it may have been deleted
        // after the directory was listed.
        bytes += entry?.metadata().map_or(0, |metadata| metadata.len());
    }
    Ok(bytes)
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
        let disk = LocalHost::new(dir.path(), Arc::default()).disk_usage().unwrap();
        assert_eq!(disk.log_bytes, 123);
        assert!(disk.free_bytes > 0 && disk.total_bytes > disk.free_bytes);
        assert_eq!(LocalHost::new(Path::new("/nowhere/at/all"), Arc::default()).disk_usage(), None);
    }
}
