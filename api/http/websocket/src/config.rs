//! Size limits and timeouts for WebSocket connections.

use std::time::Duration;

/// Size limits and timeouts for WebSocket connections.
#[derive(Debug, Clone)]
pub struct WebSocketConfig {
    /// Maximum size of a message from a client.
    pub max_message_bytes: usize,
    /// Maximum time between the first and last byte of a message. Each KiB received adds 1 second.
    pub message_timeout: Duration,
    /// Minimum interval between keep-alive Pings.
    pub min_ping_interval: Duration,
    /// Maximum interval between keep-alive Pings.
    pub max_ping_interval: Duration,
    /// Maximum time that a client may go without reading pending data. A client that keeps reading
    /// never times out, however slow it is.
    pub write_timeout: Duration,
    /// Maximum time to wait for the client's reply to a Close frame. A client that is still
    /// reading earlier messages then gets 10 s more.
    pub close_timeout: Duration,
}

impl Default for WebSocketConfig {
    fn default() -> Self {
        Self {
            // A message must have room for 1 MiB of content, which is 1.34 MiB in Base64. It needs
            // some extra room because some JSON encoders escape each `/` as `\/`.
            max_message_bytes: 1536 * 1024,
            // 30 s lets a client finish a message after a short network outage. The timeout also
            // grows with each KiB received, so that slow clients can finish.
            message_timeout: Duration::from_secs(30),
            // Ping before the 60 s idle timeout of typical proxies and NATs.
            min_ping_interval: Duration::from_secs(25),
            max_ping_interval: Duration::from_secs(45),
            // Writes to a slow but healthy client can block for a long time. Its TCP stack may
            // accept more data only after the client has read 64 KiB, which takes 44 s at 12
            // kbit/s.
            write_timeout: Duration::from_secs(90),
            close_timeout: Duration::from_secs(2),
        }
    }
}

impl WebSocketConfig {
    /// Returns a random Ping interval, so that connections opened together do not ping at the same
    /// time.
    pub(crate) fn jittered_ping_interval(&self) -> Duration {
        let spread = self.max_ping_interval.saturating_sub(self.min_ping_interval);
        self.min_ping_interval + spread.mul_f64(rand::random())
    }
}
