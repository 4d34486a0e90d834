//! Forwards messages between a Meshtastic radio and a Heliograph relay.
//!
//! The bridge connects to the radio over a serial port or TCP and forwards encrypted envelopes in
//! both directions. It holds no encryption keys. In the optional plaintext mode, the radio also
//! sends texts under its own identity, and these pass through the bridge unencrypted.
//!
//! - `args`: command-line arguments.
//! - `bridge`: the main loop, which connects the radio, the relay and the backlog.
//! - `radio`: the task that owns the radio connection.
//! - `relay`: the MQTT connection to a relay node.
//! - `backlog`: a persistent queue of messages that the relay has not acknowledged.
//! - `plaintext`: plaintext mode.
//! - `failover`: relay selection and reconnect backoff.
//! - `throttled_log`: suppression of repeated warnings.
//!
//! Meshtastic is a registered trademark of Meshtastic LLC. This is not their software.

mod args;
mod backlog;
mod bridge;
mod failover;
mod plaintext;
mod radio;
mod relay;
mod throttled_log;

use tokio::io::{AsyncRead, AsyncWrite};

pub use args::Args;
pub use bridge::{BridgeError, run};
pub use relay::CaFileError;

/// A bidirectional byte stream.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

fn random_u32() -> u32 {
    getrandom::u32().expect("the OS random number generator should be available")
}
