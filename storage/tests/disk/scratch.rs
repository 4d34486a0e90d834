//! Temporary directories for tests, in memory if there is enough space.
//!
//! Syncs to a real disk would dominate the run time. The tests do not need them, because power loss
//! is simulated.

use std::path::Path;

use tempfile::TempDir;

/// Free space required in `/dev/shm`, far more than the tests use at once. Containers often have
/// only 64 MiB there.
const MIN_FREE_BYTES: u64 = 4 << 30;

/// Creates a temporary directory that is deleted on drop.
pub(crate) fn dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let free = rustix::fs::statvfs(memory).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
    let in_memory = (free > MIN_FREE_BYTES).then(|| tempfile::tempdir_in(memory).ok()).flatten();
    in_memory.unwrap_or_else(|| {
        tempfile::tempdir().expect("creating a temporary directory should succeed")
    })
}
