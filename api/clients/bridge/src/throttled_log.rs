//! Rate limiting for repeated warnings.

use std::{fmt::Display, time::Duration};

use heliograph_log_throttle::LogThrottle;

/// Minimum interval between identical log messages.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// A logger that emits a repeated warning at most once per hour.
pub(crate) struct ThrottledLog {
    last_message: String,
    throttle: LogThrottle,
}

impl Default for ThrottledLog {
    fn default() -> Self {
        Self { last_message: String::new(), throttle: LogThrottle::new(REPEAT_INTERVAL) }
    }
}

impl ThrottledLog {
    /// Logs a warning, unless it repeats the previous warning within `REPEAT_INTERVAL`.
    pub(crate) fn warn(&mut self, message: impl Display) {
        match self.admit(message.to_string()) {
            None => {}
            Some(0) => tracing::warn!("{message}"),
            Some(suppressed) => tracing::warn!(suppressed, "{message}"),
        }
    }

    fn admit(&mut self, message: String) -> Option<u64> {
        if message != self.last_message {
            self.last_message = message;
            self.throttle.end_interval();
        }
        self.throttle.admit()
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
    fn only_a_repeat_of_the_previous_message_is_suppressed() {
        let mut log = ThrottledLog::default();
        let admitted = ["a", "a", "a", "b"].map(|message| log.admit(message.into()));
        assert_eq!(admitted, [Some(0), None, None, Some(2)]);
        log.reset();
        assert_eq!(log.admit("b".into()), Some(0));
    }
}
