//! Rate limiting for repeated warnings.

use std::{fmt::Display, time::Duration};

use tokio::time::Instant;

/// Minimum interval between identical log messages.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// A logger that emits a repeated warning at most once per hour.
#[derive(Default)]
pub(crate) struct ThrottledLog {
    last: Option<(String, Instant)>,
    suppressed: u64,
}

impl ThrottledLog {
    /// Logs a warning, unless it repeats the previous warning within `REPEAT_INTERVAL`.
    pub(crate) fn warn(&mut self, message: impl Display) {
        if let Some((message, suppressed)) = self.throttle(message.to_string(), Instant::now()) {
            match suppressed {
                0 => tracing::warn!("{message}"),
                _ => tracing::warn!(suppressed, "{message}"),
            }
        }
    }

    /// Decides whether to log `message`. Returns `None` if the same message was logged recently.
    /// Otherwise returns the message and the number of repeats that were skipped since the last log
    /// line.
    fn throttle(&mut self, message: String, now: Instant) -> Option<(String, u64)> {
        if let Some((last_message, logged_at)) = &self.last
            && *last_message == message
            && now < *logged_at + REPEAT_INTERVAL
        {
            self.suppressed += 1;
            return None;
        }
        self.last = Some((message.clone(), now));
        Some((message, std::mem::take(&mut self.suppressed)))
    }

    /// Forgets the last warning, so that the next warning is always logged. Called when the problem
    /// is resolved.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_message_is_logged_once_per_hour() {
        let mut log = ThrottledLog::default();
        let now = Instant::now();
        let mut throttle = |message: &str, now| {
            log.throttle(message.into(), now).map(|(_, suppressed)| suppressed)
        };
        assert_eq!(
            [throttle("a", now), throttle("a", now), throttle("a", now)],
            [Some(0), None, None]
        );
        assert_eq!(throttle("a", now + REPEAT_INTERVAL), Some(2));
        assert_eq!(throttle("b", now + REPEAT_INTERVAL), Some(0));
        log.reset();
        assert_eq!(log.throttle("b".into(), now), Some(("b".into(), 0)));
    }
}
