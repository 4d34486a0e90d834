//! Runs the same workload against RabbitMQ, NATS JetStream and Heliograph on this machine.
//!
//! The `run` script in this directory runs the whole comparison. `docs/design/benchmarks.md` has
//! the results and their limits.

use std::{net::TcpListener, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};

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
    results::RunResult,
    runner::{RunPlan, ThirdParty, run_benchmark},
    systems::{
        heliograph::{Binaries, HeliographCluster},
        nats::{NatsCluster, SyncMode},
        rabbitmq::RabbitMqCluster,
    },
};

/// First port of the first port block. The blocks lie below the Linux ephemeral port range, so a
/// client socket cannot take the port of a restarting node.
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
    #[command(alias = "visit")]
    Run(RunArgs),
    /// Print a table that compares the median results of all systems
    Report {
        /// Print JSON instead of a Markdown table
        #[arg(long)]
        json: bool,
        /// Results files written by the `visit` command
        #[arg(required = true)]
        results: Vec<PathBuf>,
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
    /// Path to the `heliograph` binary
    #[arg(long, value_name = "FILE", default_value = "target/dist/heliograph")]
    heliograph: PathBuf,
    /// Path to Heliograph's `load` generator binary
    #[arg(long, value_name = "FILE", default_value = "target/dist/load")]
    load: PathBuf,
    /// Number of Heliograph shards; the default matches `heliograph dev`
    #[arg(long, default_value_t = 3)]
    shards: u32,
    /// Number of NATS streams to spread the mailboxes over
    #[arg(long, default_value_t = 16)]
    streams: u32,
    /// Skip the throughput and latency tests
    #[arg(long)]
    no_loads: bool,
    /// Number of failover tests, each of which kills one node
    #[arg(long, default_value_t = 0)]
    kills: u32,
    /// Number of mailboxes to fill with one message each, to measure memory use
    #[arg(long, default_value_t = 0)]
    fill: u32,
    /// Unmeasured warm-up time of each load test, in seconds
    #[arg(long, default_value_t = 2)]
    warm_up: u64,
    /// Measured duration of each load test, in seconds
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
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
    /// NATS JetStream on a directory where the kernel syncs every write
    NatsSync,
}

fn main() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        match Cli::parse().command {
            Command::Report { json, results } => print_report(json, &results),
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

fn print_report(json: bool, results: &[PathBuf]) -> Result<()> {
    let mut runs = Vec::new();
    for path in results {
        runs.extend(results::read(path)?);
    }
    let report = Report::from_runs(&runs);
    if json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print!("{}", report.to_markdown());
    }
    Ok(())
}

async fn run(args: &RunArgs) -> Result<()> {
    let data = &args.data;
    std::fs::create_dir_all(data).with_context(|| format!("cannot create {}", data.display()))?;
    let data = data.canonicalize()?;
    let directory = tempfile::Builder::new().prefix("visit-").tempdir_in(&data)?;
    let env = ClusterEnv { directory: directory.path(), first_port: find_free_ports()? };
    let plan = RunPlan {
        loads: !args.no_loads,
        kills: args.kills,
        fill_mailboxes: args.fill,
        warm_up: Duration::from_secs(args.warm_up),
        duration: Duration::from_secs(args.seconds),
    };
    let result = run_system(args, env, plan).await;
    let run_result = result.inspect_err(|_| {
        eprintln!("last lines of the node logs:\n{}", log_tails(directory.path()))
    })?;
    results::append(&args.results, &run_result)
}

async fn run_system(args: &RunArgs, env: ClusterEnv<'_>, plan: RunPlan) -> Result<RunResult> {
    let data_dir = env.directory;
    match args.system {
        System::Heliograph => {
            let programs = Binaries { node: args.heliograph.clone(), load: args.load.clone() };
            let cluster = HeliographCluster::start(env, programs, args.shards).await?;
            run_benchmark("heliograph", cluster, plan, data_dir).await
        }
        System::Rabbitmq => {
            let cluster = RabbitMqCluster::start(env).await?;
            run_benchmark("rabbitmq", ThirdParty(cluster), plan, data_dir).await
        }
        System::Nats => {
            let cluster = NatsCluster::start(env, args.streams, SyncMode::Lazy).await?;
            run_benchmark("nats", ThirdParty(cluster), plan, data_dir).await
        }
        System::NatsSync => {
            let cluster = NatsCluster::start(env, args.streams, SyncMode::EachWrite).await?;
            run_benchmark("nats-sync", ThirdParty(cluster), plan, data_dir).await
        }
    }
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
