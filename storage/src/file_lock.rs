//! Exclusive file locks that keep other processes out of a directory.

use std::{fs::File, thread, time::Duration};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

/// Maximum number of lock retries, 2 s in total. A killed process releases its locks within
/// milliseconds unless it has gigabytes of memory to free.
const MAX_LOCK_RETRIES: u32 = 400;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Locks a file exclusively, retrying briefly if it is already locked.
///
/// The lock may still be held by a process that was just killed, or by a newly forked child that
/// briefly shares its parent's file descriptors.
pub(crate) fn lock(file: &File) -> Result<(), Errno> {
    let try_lock = || flock(file, FlockOperation::NonBlockingLockExclusive);
    let mut lock = try_lock();
    for _ in 0..MAX_LOCK_RETRIES {
        if lock != Err(Errno::WOULDBLOCK) {
            break;
        }
        thread::park_timeout(LOCK_RETRY_DELAY);
        lock = try_lock();
    }
    lock
}
