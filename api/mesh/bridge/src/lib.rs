//! What `heliograph-bridge` does: it carries what a Meshtastic radio says over its cable to a relay, and back. It reads no
//! message and holds no key: what goes through it are envelopes. Where it is told so, the radio also sends texts in its
//! own name, which go through it in clear.
//!
//! - `radio`: the task at the cable. `relay`: the connection to a node of the relay.
//! - `backlog`: what the relay has not acknowledged, also across restarts. `bridge`: what joins the three.
//! - `texts`: those in clear.
//! - `rounds`: when to try again. `complaint`: what goes wrong for long is not said all the time.
//!
//! Meshtastic is a registered trademark of Meshtastic LLC; this is not their software.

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

/// What carries bytes both ways.
pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

fn random_u32() -> u32 {
    getrandom::u32().expect("the operating system gives randomness")
}
