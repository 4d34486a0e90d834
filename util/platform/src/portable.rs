//! Fallbacks for macOS and other Unix systems. They affect speed and resource limits, but not
//! durability.

use std::{fs::File, io, time::Duration};

use socket2::Socket;

/// `OPEN_MAX` of macOS. The hard limit there is "unlimited", but `setrlimit` may reject a soft
/// limit above this value.
pub(crate) const MAX_OPEN_FILES: Option<u64> = Some(10_240);

/// Extends a new file with zeros to a length of `bytes`, without reserving disk space. A full disk
/// therefore fails a later write to the file.
///
/// # Errors
/// Returns the error of `ftruncate`.
pub fn preallocate(file: &File, bytes: u64) -> io::Result<()> {
    file.set_len(bytes)
}

/// Does nothing. A later read of the range waits for the disk.
pub fn prefetch(_file: &File, _offset: u64, _bytes: u64) {}

/// Returns `false`, because any read may wait for the disk.
#[must_use]
pub fn read_if_cached(_file: &File, _buffer: &mut [u8], _offset: u64) -> bool {
    false
}

/// Does nothing. A later read of the range may come from the page cache instead of the disk.
pub fn evict_from_cache(_file: &File, _offset: u64, _bytes: u64) {}

/// Does nothing, because POSIX can only lower the priority of the whole process.
pub fn lower_thread_priority() {}

/// Does nothing. The socket keeps the system's default buffer size and retransmission timeout.
///
/// # Errors
/// Never fails.
pub fn limit_unacknowledged_data(
    _socket: &Socket,
    _max_unsent_bytes: u32,
    _timeout: Duration,
) -> io::Result<()> {
    Ok(())
}

/// Returns `None`, because the amount of available memory is unknown.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    None
}
