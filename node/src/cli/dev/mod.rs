//! `heliograph dev`: runs a local cluster, with one process per node, for development and
//! evaluation.
//!
//! - [`args`]: command-line arguments.
//! - [`layout`]: the files and saved state in the data directory.
//! - [`ports`]: finds free loopback ports and reports ports that are in use.
//! - [`node_process`]: one `heliograph serve` child process.
//! - [`readiness`]: waits until all nodes are ready.
//! - [`supervisor`]: starts, monitors and stops the nodes.
//! - [`quickstart`]: the pages to open and the commands to try.
//!
//! Nodes are not restarted automatically, so that users can kill a node and observe the failover.
//! Send SIGUSR1 to restart stopped nodes. Only a node that the demo page killed returns by itself.

mod args;
mod layout;
mod node_process;
mod ports;
mod quickstart;
mod readiness;
mod supervisor;

use std::fs::{File, TryLockError};

use anyhow::Context as _;

pub(crate) use self::args::DevArgs;
use self::layout::DevLayout;
use crate::{
    cli::{
        console,
        context::{DevRegistration, LOCK_FILE},
    },
    data_dir,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    fs_util,
};

/// Number of nodes in the private BitTorrent DHT. With a few nodes, a lookup behaves as in the
/// public DHT. Each node is one thread.
const DHT_NODES: usize = 3;

/// Runs `heliograph dev` until it receives a shutdown signal.
pub(crate) fn run(args: &DevArgs) -> Result<(), ExitError> {
    let _lock = acquire_lock(args)?;
    let layout = DevLayout::open(args)?;
    for node in &layout.nodes {
        ports::ensure_free(node.id, [node.http, node.peer, node.admin])
            .or_exit(ExitReason::AddressInUse)?;
    }
    let _ports = ports::reserve_block(layout.nodes[0].peer.port());
    let (_dht, dht_nodes) = start_dht()?;
    layout.write_configs(&dht_nodes)?;
    let _registration = DevRegistration::new(&layout.dir).inspect_err(|error| {
        console::print_stderr(format_args!(
            "warning: other commands need --data-dir to find this cluster: {error:#}"
        ));
    });
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("cannot start the Tokio runtime")?;
    runtime.block_on(supervisor::run(&layout))
}

/// Starts a private DHT, and returns it with the addresses of its nodes. `mosaic bootstrap` needs a
/// DHT, and a development cluster must not publish to the public one.
#[cfg(feature = "mosaic")]
fn start_dht() -> anyhow::Result<(mainline::Testnet, Vec<String>)> {
    let dht = mainline::Testnet::builder(DHT_NODES).build();
    let dht = dht.context("cannot start the private DHT on 127.0.0.1")?;
    let addresses = dht.bootstrap.clone();
    Ok((dht, addresses))
}

#[cfg(not(feature = "mosaic"))]
fn start_dht() -> anyhow::Result<((), Vec<String>)> {
    Ok(((), Vec::new()))
}

fn acquire_lock(args: &DevArgs) -> Result<File, ExitError> {
    let dir = &args.data_dir;
    let context = || format!("cannot use the data directory {}", dir.display());
    let file = fs_util::create_private_dir(dir)
        .and_then(|()| data_dir::open_lock_file(&dir.join(LOCK_FILE)));
    let file = file.with_context(context).or_exit(ExitReason::DataDirectory)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(exit_error!(
            DataDirectory,
            "`heliograph dev` is already running in {}: stop it first, or choose another --data-dir",
            dir.display()
        )),
        Err(TryLockError::Error(error)) => {
            Err(error).with_context(context).or_exit(ExitReason::DataDirectory)
        }
    }
}
