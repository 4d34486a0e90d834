//! `heliograph dev`: a cluster of real processes on this machine, for people who try it.
//!
//! - [`args`]: the command line.
//! - [`layout`]: what lies in the data directory, and what is remembered there.
//! - [`ports`]: free loopback ports; [`port_check`]: those that others have, told before anything starts.
//! - [`node_process`]: one `heliograph serve` process.
//! - [`readiness`]: waiting for all of them.
//! - [`supervisor`]: starts, watches, stops.
//! - [`quickstart`]: what to paste into a shell.
//! - [`manifest`]: what other commands read of it.
//!
//! It restarts nothing by itself: who kills a node wants to see what happens. Who wants it back says so
//! by SIGUSR1.

mod args;
mod layout;
mod manifest;
mod node_process;
mod port_check;
mod ports;
mod quickstart;
mod readiness;
mod supervisor;

use std::fs::{File, OpenOptions, TryLockError};

use anyhow::Context as _;

use self::layout::DevLayout;
pub(crate) use self::{args::DevArgs, manifest::read_manifest};
use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util,
};

/// The lock of the whole directory.
const LOCK_FILE: &str = "dev.lock";

/// Why no cluster was started.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum DevError {
    /// Another `dev` runs here.
    #[error("a `heliograph dev` runs on {0} already; stop it first, or choose another --data-dir")]
    AlreadyRunning(std::path::PathBuf),
}

/// Runs the command until a signal ends it.
pub(crate) fn run(args: &DevArgs) -> Result<(), ExitError> {
    let _lock = acquire_lock(args)?;
    let layout = DevLayout::open(args)?;
    port_check::ensure_ports_free(&layout)?;
    layout.write_configs()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    runtime.block_on(supervisor::run(&layout))
}

fn acquire_lock(args: &DevArgs) -> Result<File, ExitError> {
    let dir = &args.data_dir;
    let context = || format!("cannot use the data directory {}", dir.display());
    fs_util::create_private_dir(dir).with_context(context).or_exit(ExitReason::DataDirectory)?;
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(dir.join(LOCK_FILE))
        .with_context(context)
        .or_exit(ExitReason::DataDirectory)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(ExitError::new(ExitReason::DataDirectory, DevError::AlreadyRunning(dir.clone())))
        }
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(context).or_exit(ExitReason::DataDirectory)
        }
    }
}
