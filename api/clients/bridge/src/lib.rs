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
//!
//! # Example
//!
//! Run the bridge until it has connected to a simulated radio. It does not need a reachable relay
//! for that.
//!
//! ```
//! use std::{fs, time::Duration};
//!
//! use clap::Parser;
//! use heliograph_bridge::Args;
//! use heliograph_mesh_sim::{RadioSimConfig, RadioSimEvent, Seed};
//! use tokio::{net::TcpListener, sync::oneshot, time::timeout};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let listener = TcpListener::bind("127.0.0.1:0").await?;
//! let radio_addr = listener.local_addr()?;
//! let seed = Seed { identity: [1; 32], run: [2; 32] };
//! let mut radio = heliograph_mesh_sim::listen(RadioSimConfig::default(), &seed, listener)?;
//!
//! let dir = tempfile::tempdir()?;
//! fs::write(dir.path().join("password"), "secret")?;
//! let args = Args::try_parse_from([
//!     "heliograph-bridge",
//!     &format!("--radio={radio_addr}"),
//!     "--relay=ws://127.0.0.1:1",
//!     &format!("--password-file={}", dir.path().join("password").display()),
//!     &format!("--backlog={}", dir.path().join("backlog").display()),
//! ])?;
//! let (stop, stopped) = oneshot::channel::<()>();
//! let bridge = tokio::spawn(heliograph_bridge::run(args, async { _ = stopped.await }));
//!
//! let event = timeout(Duration::from_secs(30), radio.next_event()).await?;
//! assert_eq!(event, Some(RadioSimEvent::Connected));
//! drop(stop);
//! bridge.await??;
//! # Ok(())
//! # }
//! ```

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
