//! Operating system calls that differ between Linux and macOS.
//!
//! `linux.rs` is the implementation that production uses. `portable.rs` has the same functions for
//! other Unix systems, and for Linux if the `portable` feature is enabled. The rest of the server
//! uses only calls that every Unix system has.
//!
//! # Syncing files
//!
//! On macOS, `fsync` does not flush the drive's write cache. Only `fcntl(F_FULLFSYNC)` does. The
//! standard library's [`File::sync_all`] and [`File::sync_data`] use `F_FULLFSYNC` there, so this
//! crate has no sync function. `clippy.toml` forbids calling `fsync` and `fdatasync` directly.
//!
//! [`File::sync_all`]: std::fs::File::sync_all
//! [`File::sync_data`]: std::fs::File::sync_data

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;

#[cfg(all(target_os = "linux", not(feature = "portable")))]
use linux as system;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
use portable as system;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
pub use system::{
    evict_from_cache, limit_unacknowledged_data, lower_thread_priority, memory_limit, preallocate,
    prefetch, read_if_cached,
};

/// Raises the soft limit on open files as far as the system allows, and returns the resulting
/// limit. Returns `u64::MAX` if there is no limit.
#[must_use]
pub fn raise_open_file_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    // `None` means unlimited.
    let highest = maximum.into_iter().chain(system::MAX_OPEN_FILES).min();
    let wanted = highest.map(|highest| highest.max(current));
    match setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum }) {
        Ok(()) => wanted.unwrap_or(u64::MAX),
        Err(_) => current,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn preallocated_file_reads_as_zeros_and_keeps_data_across_cache_hints() {
        let file = tempfile::tempfile().unwrap();
        preallocate(&file, 8192).unwrap();
        assert_eq!(file.metadata().unwrap().len(), 8192);
        file.write_all_at(b"data", 4096).unwrap();
        evict_from_cache(&file, 0, 8192);
        prefetch(&file, 0, 8192);
        let mut bytes = [1; 8];
        file.read_exact_at(&mut bytes, 4094).unwrap();
        assert_eq!(&bytes, b"\0\0data\0\0");
    }

    #[test]
    fn default_open_file_limit_of_macos_is_raised() {
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: Some(256), maximum }).unwrap();
        let limit = raise_open_file_limit();
        assert!(limit > 256, "{limit}");
        assert_eq!(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX), limit);
    }
}
