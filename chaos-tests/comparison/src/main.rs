//! Runs the same workload against RabbitMQ, NATS JetStream and Heliograph on this machine.
//!
//! The `run` script in this directory runs the whole comparison. `docs/design/benchmarks.md` has
//! the results and their limits.

use std::{net::TcpListener, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

mod cluster;
mod failover;
mod message;
mod process;
mod report;
mod resource_usage;
mod results;
mod runner;
mod stats;
mod systems;
mod wait;
mod workload;

use crate::{
    cluster::ClusterEnv,
    report::Report,
    runner::{RunPlan, Test, run_benchmark},
    systems::{
        heliograph::HeliographCluster,
        nats::{NatsCluster, Variant},
        rabbitmq::RabbitMqCluster,
    },
};

/// First port of the first port block. The blocks lie below the Linux ephemeral port range, so a
/// client socket cannot take the port of a node.
const FIRST_PORT: u16 = 22_000;
/// Number of ports reserved for one cluster.
const PORTS_PER_CLUSTER: u16 = 32;
/// Maximum number of port blocks to try when searching for a free block.
const MAX_PORT_BLOCKS: u16 = 100;

/// Compare messaging systems under the same workload.
#[derive(Debug, Parser)]
#[command(name = "comparison", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster, benchmark it, and append one line of JSON to the results file
    Run(RunArgs),
    /// Print the median results of all systems as a Markdown table
    Report {
        /// Print TOML for the chart instead of a table
        #[arg(long)]
        toml: bool,
        /// Results file written by the `run` command
        results: PathBuf,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// System to benchmark
    #[arg(long, value_enum)]
    system: System,
    /// Directory in which the cluster's temporary data directory is created
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// File to append the result to
    #[arg(long, value_name = "FILE")]
    results: PathBuf,
    /// Directory that contains `heliograph` and `load`
    #[arg(long, value_name = "DIR")]
    bin_dir: PathBuf,
    /// Directory into which the `install` script unpacked NATS and RabbitMQ
    #[arg(long, value_name = "DIR")]
    servers: PathBuf,
    /// Number of NATS streams to spread the mailboxes over. With 100 mailboxes, 1, 3 and 16
    /// streams were within 10% of each other, and one stream per mailbox was much slower
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    streams: u32,
    /// Unmeasured warm-up time of each load test, in seconds
    #[arg(long, default_value_t = 5)]
    warm_up: u64,
    /// Measured duration of each load test, in seconds
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Tests to run in order: MAILBOXESxIN_FLIGHT, MAILBOXES@RATE, or `failover` as the last one
    #[arg(required = true)]
    tests: Vec<Test>,
}

/// A system to benchmark, together with its configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    /// Heliograph with default settings
    Heliograph,
    /// RabbitMQ with quorum queues
    Rabbitmq,
    /// NATS JetStream with default settings, which do not sync each message to disk
    Nats,
    /// NATS JetStream with `sync_interval: always`
    NatsSync,
    /// NATS JetStream with default settings and one consumer for all mailboxes
    NatsShared,
}

fn main() -> Result<()> {
    // Each consumer needs a file descriptor. The servers inherit the higher limit.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    // Use one thread, like Heliograph's load generator, to leave the other cores to the nodes.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        match Cli::parse().command {
            Command::Report { toml, results } => {
                let runs = results::read(&results)?;
                let report = Report::from_runs(&runs);
                print!("{}", if toml { report.to_toml() } else { report.to_markdown() });
                Ok(())
            }
            Command::Run(args) => tokio::select! {
                result = run(&args) => result,
                // Dropping the benchmark future kills all processes that it started.
                signal = wait_for_signal() => signal.and_then(|()| bail!("interrupted")),
            },
        }
    })
}

async fn wait_for_signal() -> Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}

async fn run(args: &RunArgs) -> Result<()> {
    let data = &args.data;
    std::fs::create_dir_all(data).with_context(|| format!("cannot create {}", data.display()))?;
    let data = data.canonicalize()?;
    let directory = tempfile::Builder::new().prefix("run-").tempdir_in(&data)?;
    let programs = if args.system == System::Heliograph { &args.bin_dir } else { &args.servers };
    let env = ClusterEnv { directory: directory.path(), programs, first_port: find_free_ports()? };
    run_system(args, env).await.inspect_err(|_| {
        eprintln!("last lines of the node logs:\n{}", log_tails(directory.path()));
    })
}

async fn run_system(args: &RunArgs, env: ClusterEnv<'_>) -> Result<()> {
    let plan = RunPlan {
        tests: &args.tests,
        warm_up: Duration::from_secs(args.warm_up),
        duration: Duration::from_secs(args.seconds),
        data: env.directory,
        results: &args.results,
    };
    let (name, variant) = match args.system {
        System::Heliograph => {
            return run_benchmark("Heliograph", HeliographCluster::start(env).await?, plan).await;
        }
        System::Rabbitmq => {
            return run_benchmark("RabbitMQ", RabbitMqCluster::start(env).await?, plan).await;
        }
        System::Nats => ("NATS, no fsync", Variant::Default),
        System::NatsSync => ("NATS, fsync", Variant::SyncAlways),
        System::NatsShared => ("NATS, no fsync, shared consumer", Variant::SharedConsumer),
    };
    let streams = if variant == Variant::SharedConsumer { 1 } else { args.streams };
    run_benchmark(name, NatsCluster::start(env, streams, variant).await?, plan).await
}

/// Returns the first port of a block of unused loopback ports.
fn find_free_ports() -> Result<u16> {
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let blocks = (0..MAX_PORT_BLOCKS).map(|block| FIRST_PORT + block * PORTS_PER_CLUSTER);
    let mut blocks = blocks.filter(|first| (*first..first + PORTS_PER_CLUSTER).all(is_free));
    blocks.next().context("cannot find a block of free loopback ports")
}

/// Number of bytes printed from the end of each node log after a failure.
const LOG_TAIL_BYTES: usize = 2_000;

/// Returns the end of each log file, because the logs are deleted with the data directory.
fn log_tails(directory: &std::path::Path) -> String {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let logs = files.map(|file| file.path()).filter(|path| {
        path.extension().is_some_and(|extension| extension == "log" || extension == "out")
    });
    let mut output = String::new();
    for log in logs {
        let text = std::fs::read(&log).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(LOG_TAIL_BYTES)..];
        output.push_str(&format!("--- {}\n{}\n", log.display(), String::from_utf8_lossy(tail)));
    }
    output
}
