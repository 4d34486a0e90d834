//! Unix signal handling.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The action that a Unix signal asks the process to take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignalEvent {
    /// The process received SIGINT or SIGTERM, and should shut down.
    Shutdown,
    /// The process received SIGHUP, for example because its terminal was closed. On this signal, a
    /// running node reloads its certificates and log level.
    Hangup,
}

/// Listens for SIGINT, SIGTERM and SIGHUP.
pub struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    /// Installs the signal handlers. The signals then no longer terminate the process.
    ///
    /// # Errors
    /// Returns an I/O error if a handler cannot be installed.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for the next signal.
    pub async fn recv(&mut self) -> SignalEvent {
        tokio::select! {
            biased; // If several signals are pending, handle SIGINT and SIGTERM before SIGHUP.
            _ = self.interrupt.recv() => SignalEvent::Shutdown,
            _ = self.terminate.recv() => SignalEvent::Shutdown,
            _ = self.hangup.recv() => SignalEvent::Hangup,
        }
    }
}
