//! The program `heliograph-bridge`: its log, its end, and what the library does between them.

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
                biased; // either will do
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        run(args, shutdown).await
    });
    // Whoever still waits for the name of a relay waits for nothing.
    runtime.shutdown_background();
    result
}

/// Lines for people or for the journal, which has the time of each itself.
fn init_logging() {
    let subscriber = tracing_subscriber::fmt().with_writer(io::stderr).with_target(false);
    match env::var_os("JOURNAL_STREAM") {
        Some(_) => subscriber.with_ansi(false).without_time().init(),
        None => subscriber.with_ansi(io::stderr().is_terminal()).init(),
    }
}
