//! Directories of tests. In memory where there is room: tests see what is written and read back, not the disk
//! below, and syncs would be most of their time. What a power cut leaves is simulated.

use std::path::Path;

use tempfile::TempDir;

/// Far more than all tests of a program take at a time. Containers often have 64 MiB there.
const MIN_FREE_BYTES: u64 = 4 << 30;

/// A new directory, gone when it is dropped.
pub(crate) fn dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let free = rustix::fs::statvfs(memory).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
    let in_memory = (free > MIN_FREE_BYTES).then(|| tempfile::tempdir_in(memory).ok()).flatten();
    in_memory
        .unwrap_or_else(|| tempfile::tempdir().expect("there is a directory for temporary files"))
}
