//! Slows down the applying of log entries when checkpoints cannot write changes to disk fast
//! enough.
//!
//! This can happen when messages go to many unread mailboxes, because each message then changes a
//! different page of the state store. When the changes waiting in a node's memory exceed a limit,
//! each entry is delayed before it is applied. This also delays the responses to senders. The
//! durability of the log is not affected.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

/// Limit on the size of applied changes that wait in memory for a checkpoint. Above this limit, the
/// node delays applying further log entries. While a checkpoint writes the changes, they need about
/// three times their size in memory.
pub(super) const SOFT_LIMIT_BYTES: usize = 128 * 1024 * 1024;
/// Number of unflushed bytes at which the delay per entry reaches [`MAX_DELAY`].
const HARD_LIMIT_BYTES: usize = 256 * 1024 * 1024;
/// Maximum delay before a log entry is applied while checkpoints are behind.
///
/// At this delay a shard applies only 1 to 2 MiB/s, so the checkpoints can catch up. Senders still
/// get responses, because their timeout is several seconds.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// Counts the bytes of applied changes, over all groups on a node, that no checkpoint has written
/// to disk yet. The count decides how long new log entries are delayed.
#[derive(Debug, Default)]
pub(crate) struct WriteStall(AtomicUsize);

impl WriteStall {
    /// Updates the total after one group's unflushed bytes changed from `old_bytes` to `new_bytes`.
    pub(super) fn update(&self, old_bytes: usize, new_bytes: usize) {
        // If `new_bytes` is less than `old_bytes`, both the subtraction and the atomic addition
        // wrap around, which gives the correct total.
        self.0.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }

    /// Returns how long to wait before applying the next log entry. Returns `None` if the changes
    /// waiting for a checkpoint do not exceed `SOFT_LIMIT_BYTES`.
    pub(super) fn delay(&self) -> Option<Duration> {
        delay_for(self.0.load(Ordering::Relaxed))
    }
}

fn delay_for(bytes: usize) -> Option<Duration> {
    let excess = bytes.checked_sub(SOFT_LIMIT_BYTES).filter(|excess| *excess > 0)?;
    let fraction = excess as f64 / (HARD_LIMIT_BYTES - SOFT_LIMIT_BYTES) as f64;
    Some(MAX_DELAY.mul_f64(fraction.min(1.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_with_unflushed_bytes() {
        let midpoint = SOFT_LIMIT_BYTES + (HARD_LIMIT_BYTES - SOFT_LIMIT_BYTES) / 2;
        assert_eq!([0, SOFT_LIMIT_BYTES].map(delay_for), [None; 2]);
        assert_eq!(delay_for(midpoint), Some(MAX_DELAY / 2));
        assert_eq!([HARD_LIMIT_BYTES, usize::MAX].map(delay_for), [Some(MAX_DELAY); 2]);
    }

    #[test]
    fn unflushed_bytes_of_all_groups_are_summed() {
        let stall = WriteStall::default();
        stall.update(0, HARD_LIMIT_BYTES / 4);
        stall.update(0, HARD_LIMIT_BYTES);
        stall.update(HARD_LIMIT_BYTES, 3);
        assert_eq!(
            (stall.delay(), stall.0.load(Ordering::Relaxed)),
            (None, HARD_LIMIT_BYTES / 4 + 3)
        );
        stall.update(3, HARD_LIMIT_BYTES);
        assert_eq!(stall.delay(), Some(MAX_DELAY));
    }
}
