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

/// Maximum delay before a log entry is applied while checkpoints are behind. It is reached at
/// twice the limit.
///
/// At this delay a shard applies only 1 to 2 MiB/s, so the checkpoints can catch up. Senders still
/// get responses, because their timeout is several seconds.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// Counts the bytes of applied changes, over all groups on a node, that no checkpoint has written
/// to disk yet. The count decides how long new log entries are delayed.
#[derive(Debug)]
pub(crate) struct WriteStall {
    bytes: AtomicUsize,
    limit: usize,
}

impl Default for WriteStall {
    /// Creates a counter without a limit, for a replica that is opened only to be inspected.
    fn default() -> Self {
        Self::new(usize::MAX)
    }
}

impl WriteStall {
    /// Creates a counter that delays log entries above `limit` bytes.
    pub(crate) fn new(limit: usize) -> Self {
        Self { bytes: AtomicUsize::new(0), limit }
    }

    /// Updates the total after one group's unflushed bytes changed from `old_bytes` to `new_bytes`.
    pub(super) fn update(&self, old_bytes: usize, new_bytes: usize) {
        // If `new_bytes` is less than `old_bytes`, both the subtraction and the atomic addition
        // wrap around, which gives the correct total.
        self.bytes.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }

    /// Returns how long to wait before applying the next log entry. Returns `None` if the changes
    /// waiting for a checkpoint do not exceed the limit.
    pub(super) fn delay(&self) -> Option<Duration> {
        let excess = self.bytes.load(Ordering::Relaxed).saturating_sub(self.limit);
        (excess > 0).then(|| MAX_DELAY.mul_f64((excess as f64 / self.limit as f64).min(1.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_with_unflushed_bytes() {
        let delay_for = |bytes| {
            let stall = WriteStall::new(100);
            stall.update(0, bytes);
            stall.delay()
        };
        assert_eq!([0, 100].map(delay_for), [None; 2]);
        assert_eq!(delay_for(150), Some(MAX_DELAY / 2));
        assert_eq!([200, usize::MAX].map(delay_for), [Some(MAX_DELAY); 2]);
    }

    #[test]
    fn unflushed_bytes_of_all_groups_are_summed() {
        let stall = WriteStall::new(100);
        stall.update(0, 50);
        stall.update(0, 200);
        stall.update(200, 3);
        assert_eq!(stall.delay(), None);
        stall.update(3, 100);
        assert_eq!(stall.delay(), Some(MAX_DELAY / 2));
    }
}
