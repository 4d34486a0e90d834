//! What can be set of WebSocket connections.

use std::time::Duration;

use crate::FastRng;

/// WebSocket connections.
#[derive(Debug, Clone)]
pub struct WebSocketConfig {
    /// Bytes of one message from a client.
    pub max_message_bytes: usize,
    /// How long a message may take from its first byte to its last, beside a second for each KiB that came.
    pub message_timeout: Duration,
    /// The shortest pause between keep-alive Pings.
    pub min_ping_interval: Duration,
    /// The longest pause between keep-alive Pings.
    pub max_ping_interval: Duration,
    /// How long a client may read nothing of what is written to it. One that reads on is never cut,
    /// however slowly.
    pub write_timeout: Duration,
    /// How long a client may take to answer our close frame.
    pub close_timeout: Duration,
}

impl Default for WebSocketConfig {
    fn default() -> Self {
        Self {
            // 1 MiB of content are 1.34 MiB of Base64; some encoders write `\/` for each `/`.
            max_message_bytes: 1536 * 1024,
            // A line that has to come back first; a slow one has more.
            message_timeout: Duration::from_secs(30),
            // Below the 60 s after which proxies and NATs forget a silent connection.
            min_ping_interval: Duration::from_secs(25),
            max_ping_interval: Duration::from_secs(45),
            // At 12 kbit/s a client's TCP may open its window by 64 KiB at once, which takes 44 s.
            write_timeout: Duration::from_secs(90),
            close_timeout: Duration::from_secs(2),
        }
    }
}

impl WebSocketConfig {
    /// A jittered pause between Pings, so that connections made at once do not ping at once.
    pub(crate) fn jittered_ping_interval(&self, rng: &mut FastRng) -> Duration {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let interval_ms =
            rng.next_in_range(millis(self.min_ping_interval), millis(self.max_ping_interval));
        Duration::from_millis(interval_ms)
    }
}
