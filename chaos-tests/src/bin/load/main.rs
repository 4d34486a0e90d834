//! The `load` program, which benchmarks a cluster and prints the results as JSON.

mod args;

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result};
use clap::Parser as _;
use heliograph_chaos_tests::{
    fd_limit,
    load::{
        benchmarks::{
            backlog, calls, closed_loop, cold_start, cpu_stalls, entities, failover, file_transfer,
            fsync, groups, growth, idle_cpu, idle_memory, idle_overhead, mosaic_records, open_loop,
            phones, population, rate_sweep, reconnect_storm, regions, stored_messages,
        },
        idle_clients::IdleClients,
        suite,
        target::TargetCluster,
    },
    namespace,
};
use serde::Serialize;

use self::args::{Cli, Command, RateFlags, TrafficFlags};

/// Uses jemalloc to reduce the CPU time that the load generator takes away from the nodes.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> Result<()> {
    let cli = Cli::parse();
    if matches!(&cli.command, Command::Regions(params) if params.parts.contains(&regions::Part::Loss))
    {
        namespace::enter().context("cannot lose a region here: leave `loss` out of `--parts`")?;
    }
    // Raise the file descriptor limit before any node starts, so that the node processes inherit
    // the higher limit.
    fd_limit::raise_to_max();
    // Use a single thread to leave the other cores to the nodes and to avoid cross-thread wake-ups.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let json = runtime.block_on(run(cli))?;
    println!("{json}");
    Ok(())
}

async fn run(cli: Cli) -> Result<String> {
    let spec = cli.own_cluster_spec();
    match cli.command {
        Command::Disk { writes } => to_pretty_json(&fsync::run(writes).await?),
        Command::Stalls { seconds } => {
            to_pretty_json(&cpu_stalls::run(Duration::from_secs(seconds)).await?)
        }
        Command::Cold { cold } => {
            to_pretty_json(&cold_start::run(&spec?, cold.into_params()).await?)
        }
        Command::Kill { kill } => to_pretty_json(&failover::run(&spec?, kill.into_params()).await?),
        Command::Phones(params) => to_pretty_json(&phones::run(&spec?, params).await?),
        Command::Storm(params) => to_pretty_json(&reconnect_storm::run(&spec?, params).await?),
        Command::Backlog(params) => to_pretty_json(&backlog::run(&spec?, params).await?),
        Command::Growth(params) => to_pretty_json(&growth::run(&spec?, params).await?),
        Command::Groups(params) => to_pretty_json(&groups::run(&spec?, params).await?),
        Command::Regions(params) => to_pretty_json(&regions::run(&spec?, params).await?),
        Command::Entities { concurrency, seconds, stored_count, starts } => {
            let (warm_up, duration) = (Duration::from_secs(3), Duration::from_secs(seconds));
            let params = entities::Params { concurrency, warm_up, duration, stored_count, starts };
            to_pretty_json(&entities::run(&spec?, params).await?)
        }
        Command::Records { in_flight, records, seconds, settle } => {
            let [duration, settle_delay] = [seconds, settle].map(Duration::from_secs);
            to_pretty_json(
                &mosaic_records::run(
                    &spec?,
                    mosaic_records::Params { in_flight, records, duration, settle_delay },
                )
                .await?,
            )
        }
        Command::Suite(suite) => to_pretty_json(&suite::run(&suite.into_params(spec?)).await),
        _ => run_on_target(cli).await,
    }
}

/// Runs a benchmark that works on either a new cluster or an already running one.
async fn run_on_target(cli: Cli) -> Result<String> {
    let target = open_target(&cli).await?;
    match cli.command {
        Command::Closed { closed, idle_connections } => {
            let _idle_clients = match idle_connections {
                0 => None,
                count => Some(IdleClients::register_and_connect(&target, count).await?),
            };
            to_pretty_json(&closed_loop::run(&target, closed.into_params()).await?)
        }
        Command::Open { rate, traffic } => {
            let params = open_loop::Params { rate, traffic: traffic.into_config() };
            to_pretty_json(&open_loop::run(&target, params).await?)
        }
        Command::Population(params) => to_pretty_json(&population::run(&target, params).await?),
        Command::Sweep { rates, plot, traffic } => run_sweep(&target, rates, traffic, plot).await,
        Command::Idle { connections, client_kind, distribution, seconds } => {
            let hold_time = Duration::from_secs(seconds);
            let params = idle_memory::Params { connections, client_kind, distribution, hold_time };
            to_pretty_json(&idle_memory::run(&target, params).await?)
        }
        Command::Calls { pairs, rate, bytes, seconds } => {
            let params =
                calls::Params { pairs, rate, bytes, duration: Duration::from_secs(seconds) };
            to_pretty_json(&calls::run(&target, params).await?)
        }
        Command::File { mib, concurrency } => {
            let params = file_transfer::Params { mib, concurrency };
            to_pretty_json(&file_transfer::run(&target, params).await?)
        }
        Command::IdleCpu { seconds } => {
            let shards = cli.cluster.is_none().then_some(cli.cluster_spec().shards);
            to_pretty_json(&idle_cpu::run(&target, shards, Duration::from_secs(seconds)).await?)
        }
        Command::Stored { messages, baseline, backlog_mailboxes, settle, runs, closed } => {
            let params = stored_messages::Params {
                baseline,
                messages,
                mailboxes: backlog_mailboxes,
                settle_delay: Duration::from_secs(settle),
                runs,
                load: closed.into_params(),
            };
            to_pretty_json(&stored_messages::run(&target, params).await?)
        }
        Command::IdleOverhead { idle_connections: connections, runs, closed } => {
            let params = idle_overhead::Params { connections, runs, load: closed.into_params() };
            to_pretty_json(&idle_overhead::run(&target, params).await?)
        }
        Command::Disk { .. }
        | Command::Stalls { .. }
        | Command::Cold { .. }
        | Command::Kill { .. }
        | Command::Phones(_)
        | Command::Storm(_)
        | Command::Backlog(_)
        | Command::Growth(_)
        | Command::Groups(_)
        | Command::Regions(_)
        | Command::Entities { .. }
        | Command::Records { .. }
        | Command::Suite(_) => {
            unreachable!("`run` handles the benchmarks that start their own cluster or need none")
        }
    }
}

/// Attaches to the cluster given with `--cluster`, or starts a new one.
async fn open_target(cli: &Cli) -> Result<TargetCluster> {
    match &cli.cluster {
        Some(directory) => TargetCluster::attach(directory),
        None => TargetCluster::start(&cli.cluster_spec()).await,
    }
}

async fn run_sweep(
    target: &TargetCluster,
    rates: RateFlags,
    traffic: TrafficFlags,
    plot: Option<PathBuf>,
) -> Result<String> {
    let params = rate_sweep::Params { rates: rates.into_rates(), traffic: traffic.into_config() };
    let report = rate_sweep::run(target, params).await?;
    if let Some(path) = plot {
        fs::write(&path, report.plot())
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    to_pretty_json(&report)
}

fn to_pretty_json(value: &impl Serialize) -> Result<String> {
    serde_json::to_string_pretty(value).context("cannot serialize the report as JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn existing_cluster_is_rejected_if_benchmark_would_ignore_it() {
        for (name, is_rejected) in [("storm", true), ("phones", true), ("closed", false)] {
            let cli = Cli::parse_from(["load", name, "--cluster", "/nonexistent"]);
            let error = run(cli).await.unwrap_err().to_string();
            assert_eq!(error.contains("starts its own cluster"), is_rejected, "{name}: {error}");
        }
    }
}
