//! The same work for RabbitMQ, NATS JetStream and Heliograph on this machine. `run` in this
//! directory does all of it; what is compared and how fair it is tells docs/comparison.md.

use std::{net::TcpListener, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail};
use clap::{Args, Parser, Subcommand, ValueEnum};

mod stats;
mod failover;
mod resource_usage;
mod message;
mod cluster;
mod process;
mod report;
mod results;
mod runner;
mod wait;
mod workload;
mod systems;

use crate::{systems::{heliograph::{HeliographCluster, Binaries}, nats::{NatsCluster, SyncMode}, rabbitmq::RabbitMqCluster}, cluster::ClusterEnv, report::Report, results::RunResult, runner::{RunPlan, ThirdParty, run_benchmark}};

/// Where blocks of ports begin: below Linux' range for outgoing connections, so that no client
/// socket sits on a node's port when the node comes back.
const FIRST_PORT: u16 = 22_000;
/// How many ports a cluster has.
const PORTS_PER_CLUSTER: u16 = 32;
/// How many blocks are tried.
const MAX_PORT_BLOCKS: u16 = 100;

/// Compare message systems on the same work.
#[derive(Debug, Parser)]
#[command(name = "comparison", max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster, put it to work, stop it; adds a line of JSON to the results
    Visit(RunArgs),
    /// Print the medians of results, side by side
    Report {
        /// As JSON
        #[arg(long)]
        json: bool,
        /// Results of visits
        #[arg(required = true)]
        results: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Which system
    #[arg(long, value_enum)]
    system: System,
    /// Where its data goes, below a directory that is removed afterwards
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    /// Where the result is added
    #[arg(long, value_name = "FILE")]
    results: PathBuf,
    /// `heliograph`, as built
    #[arg(long, value_name = "FILE", default_value = "target/dist/heliograph")]
    heliograph: PathBuf,
    /// The project's load generator, as built
    #[arg(long, value_name = "FILE", default_value = "target/dist/load")]
    load: PathBuf,
    /// Shards of Heliograph; by default as many as `heliograph dev` makes
    #[arg(long, default_value_t = 3)]
    shards: u32,
    /// Streams that NATS spreads the mailboxes over
    #[arg(long, default_value_t = 16)]
    streams: u32,
    /// Leave the loads out
    #[arg(long)]
    no_loads: bool,
    /// Nodes to kill, one after another
    #[arg(long, default_value_t = 0)]
    kills: u32,
    /// Mailboxes to fill with a message each
    #[arg(long, default_value_t = 0)]
    fill: u32,
    /// Seconds of each load that are not measured
    #[arg(long, default_value_t = 2)]
    warm_up: u64,
    /// Seconds of each load that are measured
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// A system and how it is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum System {
    /// Ours
    Heliograph,
    /// Quorum queues
    Rabbitmq,
    /// JetStream as it comes: it does not sync messages
    Nats,
    /// JetStream on a directory whose files the kernel syncs with each write
    NatsSync,
}

fn main() -> Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    runtime.block_on(async {
        match Cli::parse().command {
            Command::Report { json, results } => print_report(json, &results),
            Command::Visit(args) => tokio::select! {
                result = run(&args) => result,
                // Everything that was started ends with what holds it.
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
    std::fs::create_dir_all(data).with_context(|| format!("cannot make {}", data.display()))?;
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
    let run_result = result
        .inspect_err(|_| eprintln!("what its nodes said:\n{}", log_tails(directory.path())))?;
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

/// The first of a block of ports on loopback that nobody has.
fn find_free_ports() -> Result<u16> {
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let blocks = (0..MAX_PORT_BLOCKS).map(|block| FIRST_PORT + block * PORTS_PER_CLUSTER);
    let mut blocks = blocks.filter(|first| (*first..first + PORTS_PER_CLUSTER).all(is_free));
    blocks.next().context("no block of free ports")
}

/// How much of each log is shown after a failure.
const LOG_TAIL_BYTES: usize = 2_000;

/// The ends of the logs, which are removed with the data.
fn log_tails(directory: &std::path::Path) -> String {
    let files = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let logs = files
        .map(|file| file.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log" || extension == "out"));
    let mut output = String::new();
    for log in logs {
        let text = std::fs::read(&log).unwrap_or_default();
        let tail = &text[text.len().saturating_sub(LOG_TAIL_BYTES)..];
        output.push_str(&format!("--- {}\n{}\n", log.display(), String::from_utf8_lossy(tail)));
    }
    output
}
