//! Entry point of `heliograph-bridge`. Sets up logging and signal handling, then runs the bridge.

use std::{
    env,
    io::{self, IsTerminal as _},
    process::ExitCode,
};

use clap::Parser as _;
use heliograph_bridge::{Args, BridgeError, run};
use tokio::signal::unix::{SignalKind, signal};

fn main() -> ExitCode {
    let args = Args::parse();
    init_logging();
    match run_bridge(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run_bridge(args: Args) -> Result<(), BridgeError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let shutdown = async move {
            tokio::select! {
                biased; // The order does not matter: SIGTERM and SIGINT have the same effect.
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        run(args, shutdown).await
    });
    // Do not wait for a blocking DNS lookup that may still be running.
    runtime.shutdown_background();
    result
}

/// Sets up logging to stderr. Omits timestamps under systemd, because the journal adds its own.
fn init_logging() {
    let subscriber = tracing_subscriber::fmt().with_writer(io::stderr).with_target(false);
    match env::var_os("JOURNAL_STREAM") {
        Some(_) => subscriber.with_ansi(false).without_time().init(),
        None => subscriber.with_ansi(io::stderr().is_terminal()).init(),
    }
}
