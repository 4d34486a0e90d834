//! Unix signal handling.

use anyhow::Context as _;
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
    /// Returns an error if a handler cannot be installed.
    pub fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot install signal handlers");
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    /// Runs `work` until it ends. Returns `None` if SIGINT or SIGTERM arrives first.
    pub async fn unless_shutdown<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased; // Take no further step after the signal.
            () = async { while self.recv().await != SignalEvent::Shutdown {} } => None,
            output = work => Some(output),
        }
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

/// Runs a command that the user normally ends with Ctrl-C. Any signal ends it successfully.
pub async fn run_until_signal<E: From<anyhow::Error>>(
    work: impl Future<Output = Result<(), E>>,
) -> Result<(), E> {
    let mut signals = Signals::listen()?;
    tokio::select! {
        biased; // Take no further step after the signal.
        _ = signals.recv() => Ok(()),
        result = work => result,
    }
}
