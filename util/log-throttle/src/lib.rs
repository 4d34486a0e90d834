//! Rate limit for log lines that can repeat.
//!
//! A line that a client or a lasting fault can cause must not flood the log. Give each such line a
//! [`LogThrottle`], and put the number that it returns into the line's field `suppressed`.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Admits one log line per interval, and counts the others. It uses Tokio's clock, so that
/// simulations stay deterministic.
#[derive(Debug)]
pub struct LogThrottle {
    interval: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The earliest time of the next line, or `None` if the next line is due at once.
    due_at: Option<Instant>,
    suppressed: u64,
}

impl LogThrottle {
    /// Creates a throttle that admits its first line at once.
    pub fn new(interval: Duration) -> Self {
        Self { interval, state: Mutex::default() }
    }

    /// Returns `None` if the caller must leave out its line. Otherwise, returns the number of lines
    /// that were left out since the previous line.
    pub fn admit(&self) -> Option<u64> {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if state.due_at.is_some_and(|due_at| now < due_at) {
            state.suppressed += 1;
            return None;
        }
        state.due_at = Some(now + self.interval);
        Some(std::mem::take(&mut state.suppressed))
    }

    /// Admits the next line at once, for example because it reports another problem.
    pub fn end_interval(&self) {
        self.state.lock().due_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn one_line_per_interval_is_admitted_with_the_count_of_the_others() {
        let throttle = LogThrottle::new(INTERVAL);
        assert_eq!([throttle.admit(), throttle.admit()], [Some(0), None]);
        tokio::time::advance(INTERVAL - Duration::from_millis(1)).await;
        assert_eq!(throttle.admit(), None);
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!([throttle.admit(), throttle.admit()], [Some(2), None]);
        throttle.end_interval();
        assert_eq!([throttle.admit(), throttle.admit()], [Some(1), None]);
    }
}
