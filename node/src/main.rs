//! The `heliograph` binary: composition of the crates, configuration, command line.
//!
//! - [`serve`]: one node of a cluster.
//! - [`dev`]: a cluster of real processes on this machine, for people who try it.
//! - [`pki`]: `init-tls`, certificates for nodes and the client port.
//! - [`client`]: `send` and `receive`.
//! - [`cluster`]: `cluster`, for operators; [`devices`]: who gets in.
//! - [`mesh`]: radios that are gateways; [`radio`]: one for whoever has none.
//! - [`doors`]: what a node speaks, and the one place that says so.
//! - [`doctor`]: what keeps a node from doing its work.
//! - [`backup`]: `backup` and `restore`.
//! - [`verify`]: whether the data of a stopped node is sound.
//! - [`manual`]: what packages bring along for shells and `man`.
//! - [`config`]: the configuration file of `serve`.
//!
//! Every failure ends in an [`exit::ExitError`]: a sentence for a person and an exit code for a
//! script.

mod backup;
mod cli;
mod client;
mod clock;
mod cluster;
mod cluster_id;
mod config;
mod console;
mod data_dir;
mod dev;
mod devices;
mod doctor;
mod doors;
mod exit;
mod files;
mod manual;
mod mesh;
mod metrics;
mod mosaic;
mod pki;
mod radio;
mod serve;
mod signals;
mod state_digest;
mod telemetry;
mod verify;

use std::process::ExitCode;

use clap::Parser;

use crate::{
    cli::{Cli, Command},
    dev::DevArgs,
    exit::ExitError,
};

/// A node makes and drops small things in many threads at once: `docs/benchmarks.md` has what the
/// allocators cost.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    let cli = Cli::parse();
    // No command: what the README promises of `cargo run`.
    let command = cli.command.unwrap_or_else(|| Command::Dev(DevArgs::default()));
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn run(command: Command) -> Result<(), ExitError> {
    match command {
        Command::Serve(args) => serve::run(&args),
        Command::Dev(args) => dev::run(&args),
        Command::Radio(args) => radio::run(&args),
        Command::InitTls(args) => pki::init_tls::run(&args),
        Command::Send(args) => client::send::run(&args),
        Command::Receive(args) => client::receive::run(&args),
        Command::File(args) => client::file::run(&args),
        Command::Contact(args) => client::contacts::run(&args),
        Command::Link(args) => client::linked::run(&args),
        Command::Recovery(args) => client::recovery::run(&args),
        Command::Verify(args) => verify::run(&args),
        Command::Doctor(args) => doctor::run(&args),
        Command::Backup(args) => backup::take(&args),
        Command::Restore(args) => backup::restore(&args),
        Command::Cluster(args) => cluster::run(&args),
        Command::Top(args) => cluster::top(&args.admin),
        Command::Devices(args) => devices::run(&args),
        Command::Mesh(args) => mesh::run(&args),
        Command::Mosaic(args) => mosaic::run(&args),
        Command::Completions(args) => manual::print_completions(&args),
        Command::Manual(args) => manual::write_man_pages(&args),
        Command::StateDigest(args) => state_digest::run(&args),
    }
}

#[cfg(all(test, feature = "jemalloc"))]
mod tests {
    /// Else Linux reads the part of a file that fresh memory is written to: `docs/adr/0009-outlines.md`.
    #[test]
    fn large_allocations_are_page_aligned() {
        let buffers: Vec<Vec<u8>> = (0..64).map(|_| vec![0; 8 << 20]).collect();
        let page_offsets = buffers.iter().map(|bytes| bytes.as_ptr().addr() % 4096);
        assert_eq!(page_offsets.collect::<Vec<_>>(), [0; 64]);
    }
}
