//! Locks of files that one process alone may have open.

use std::{fs::File, thread, time::Duration};

use rustix::{
    fs::{FlockOperation, flock},
    io::Errno,
};

/// How long a lock is waited for, and how often it is tried: a killed process is gone within
/// milliseconds, unless it has gigabytes to free.
const MAX_LOCK_RETRIES: u32 = 400;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Takes a file's lock. One that is about to be given back is waited for: of a process just killed, or of one
/// that just started another, which has all its files for a moment.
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
