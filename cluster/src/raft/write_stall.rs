//! What a node has applied and not yet written to its rows on disk, all groups together.
//!
//! Who sends to many mailboxes that nobody reads can be faster than checkpoints write, since each such
//! message touches pages of its own. So above a bound each entry waits before it is applied, and with
//! it its senders' answers. What is in the log is as durable as ever.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

/// Nobody waits below this. Changes take some three times as much memory while they are written.
pub(super) const SOFT_LIMIT_BYTES: usize = 128 * 1024 * 1024;
/// From here on each entry waits for [`MAX_DELAY`].
const HARD_LIMIT_BYTES: usize = 256 * 1024 * 1024;
/// A shard that applies one entry in this time takes a MiB or two a second, which is less than
/// checkpoints write; and senders, who wait for seconds, still get their answers.
const MAX_DELAY: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct WriteStall(AtomicUsize);

impl WriteStall {
    /// A group's part of it changed.
    pub(super) fn update(&self, old_bytes: usize, new_bytes: usize) {
        // Wraps where it shrinks, and comes out right.
        self.0.fetch_add(new_bytes.wrapping_sub(old_bytes), Ordering::Relaxed);
    }

    /// How long the next entry waits; nearly always not at all.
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
