//! What the program is told: the cluster and what is to be measured on it.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, value_parser};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    load::{
        benchmarks::{cold_start, failover},
        generator::idle_clients::{ClientKind, Distribution},
        suite,
        target::ClusterSpec,
        thresholds::SuitePart,
    },
};

use super::flags::{ClosedLoopFlags, ColdStartFlags, FailoverFlags, RateFlags, TrafficFlags};

/// Measure a cluster: throughput, latency, memory, failovers. Prints JSON.
#[derive(Debug, Parser)]
#[command(name = "load", max_term_width = 100)]
pub(crate) struct Cli {
    /// The data directory of a running `heliograph dev`; a fresh cluster is started when left out
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) cluster: Option<PathBuf>,
    /// Nodes of the fresh cluster
    #[arg(long, global = true, default_value_t = 3)]
    nodes: u16,
    /// Shards of the fresh cluster; by default as many as `heliograph dev` makes: one a node, three at
    /// least (ADR 6)
    #[arg(long, global = true)]
    shards: Option<u16>,
    /// What the fresh cluster speaks with clients
    #[arg(long, global = true, value_enum, default_value_t = ClientProtocol::Plain)]
    client: ClientProtocol,
    /// How long a datagram takes from one node of the fresh cluster to another, in milliseconds: zones that are far apart
    #[arg(long, global = true, default_value_t = 0, value_name = "MS")]
    apart: u32,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// The fresh cluster.
    pub(crate) fn cluster_spec(&self) -> ClusterSpec {
        let shards = self.shards.unwrap_or(self.nodes.max(3));
        let radios = matches!(
            self.command,
            Command::Idle { who: ClientKind::Radios, .. } | Command::Entities { .. }
        );
        let Self { nodes, client, apart, .. } = *self;
        ClusterSpec { nodes, shards, client, radios, link_delay_ms: apart }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Keep a number of messages in flight: throughput
    Closed {
        #[command(flatten)]
        closed: ClosedLoopFlags,
        /// Connections beside that do nothing
        #[arg(long, default_value_t = 0)]
        idle_connections: u32,
    },
    /// Send at a rate, whatever the answers: latency
    Open {
        /// Messages a second
        #[arg(long, default_value_t = 500)]
        rate: u32,
        #[command(flatten)]
        traffic: TrafficFlags,
    },
    /// Send at rising rates until one cannot be kept: latency against rate
    Sweep {
        #[command(flatten)]
        rates: RateFlags,
        /// Where to draw it, as SVG
        #[arg(long, value_name = "FILE")]
        plot: Option<PathBuf>,
        #[command(flatten)]
        traffic: TrafficFlags,
    },
    /// Hold connections that do nothing: memory
    Idle {
        /// How many; for more than 10,000 raise the limit of file descriptors
        #[arg(long, default_value_t = 10_000)]
        connections: u32,
        /// Who
        #[arg(long, value_enum, default_value_t = ClientKind::Devices)]
        who: ClientKind,
        /// Where to
        #[arg(long, value_enum, default_value_t = Distribution::First)]
        at: Distribution,
        /// For how long; a connection has a Ping every 25 to 45 s, those of radios every 15
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Have devices call each other: latency of frames, beside a plain TCP forwarder
    Calls {
        /// How many at a time
        #[arg(long, default_value_t = 500)]
        pairs: u32,
        /// Frames a second of each
        #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=1000))]
        rate: u32,
        /// What a frame carries
        #[arg(long, default_value_t = 200)]
        bytes: usize,
        /// For how long
        #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Send a large file and fetch it: speed beside `cp`, and memory
    File {
        /// How large, in MiB: 2 GB. Each node takes as much of the disk
        #[arg(long, default_value_t = 1_908, value_parser = value_parser!(u32).range(1..=2_048))]
        mib: u32,
        /// Chunks under way at a time, of a MiB each
        #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=32))]
        at_once: u32,
    },
    /// Do nothing: processor time of an idle cluster
    IdleCpu {
        /// For how long
        #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Kill leaders' nodes with SIGKILL under a steady load: how long until mailboxes accept again
    Kill {
        #[command(flatten)]
        kill: FailoverFlags,
    },
    /// Let messages wait: memory, and a closed loop beside a few of them and beside all
    Stored {
        /// How many wait in the end
        #[arg(long, default_value_t = 1_000_000)]
        messages: u64,
        /// How many wait at first, for comparison
        #[arg(long, default_value_t = 1_000)]
        baseline: u64,
        /// Mailboxes they wait in; the load goes to others
        #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
        stored_in: u32,
        /// Seconds until memory is read: longer than the 30 s after which changes go to the disk
        #[arg(long, default_value_t = 40)]
        settle: u64,
        /// Loads with each of both; 0 measures memory alone
        #[arg(long, default_value_t = 3)]
        runs: u32,
        #[command(flatten)]
        closed: ClosedLoopFlags,
    },
    /// A closed loop beside idle connections and without them, in turns
    Beside {
        /// Idle connections
        #[arg(long, default_value_t = 10_000)]
        idle_connections: u32,
        /// Pairs of loads
        #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
        runs: u32,
        #[command(flatten)]
        closed: ClosedLoopFlags,
    },
    /// Measure what one fdatasync takes
    Disk {
        /// How many
        #[arg(long, default_value_t = 2_000)]
        writes: u32,
    },
    /// Watch for how long the machine itself stands still: nothing else should run
    Stalls {
        /// For how long
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Fill a fresh cluster and start one of its nodes again and again: cold starts
    Cold {
        #[command(flatten)]
        cold: ColdStartFlags,
    },
    /// Change entities beside messages, one at a time and many at once; and keep a million of each: memory and starts
    Entities {
        /// Changes at once, each of another entity
        #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=20_000))]
        at_once: u32,
        /// Seconds of each load
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
        /// How many entities are kept in the end, and as many messages; 0 measures rates alone
        #[arg(long, default_value_t = 1_000_000)]
        kept: u64,
        /// Starts of a node with each
        #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
        starts: u32,
    },
    /// Submit records of Mosaic beside messages, and ask for one author's among a thousand and among all
    Records {
        /// Submissions at once: of twelve authors, and each of another one
        #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(1..=10_000))]
        in_flight: u32,
        /// How many in all
        #[arg(long, default_value_t = 1_000_000)]
        records: u64,
        /// Seconds of messages, and of queries
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
        /// Seconds until the queries: longer than the 30 s after which changes go to the disk
        #[arg(long, default_value_t = 40)]
        settle: u64,
    },
    /// Everything that the product is held to: bars, what was seen, whether they are met
    ///
    /// Takes half an hour to three quarters. It is shorter with fewer parts (`--parts`), `--runs 1`,
    /// `--kills 5`, `--cold-mib 128`, `--stored 100000`.
    Suite(SuiteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SuiteArgs {
    /// Which parts, separated by commas
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = SuitePart::ALL)]
    parts: Vec<SuitePart>,
    /// Runs of each load; the median is what counts
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    #[command(flatten)]
    traffic: TrafficFlags,
    /// Seconds of the load in which bytes and processor time a message are measured
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    long: u64,
    /// Idle connections
    #[arg(long, default_value_t = 10_000)]
    connections: u32,
    /// Seconds for which an idle cluster is measured
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    idle_seconds: u64,
    /// Kills
    #[arg(long, default_value_t = failover::Params::DEFAULT.kills, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// Content that waits before cold starts, in MiB
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.stored_bytes >> 20)]
    cold_mib: u64,
    /// Messages that wait where the rate beside them is measured
    #[arg(long, default_value_t = 1_000_000)]
    stored: u64,
}

impl SuiteArgs {
    pub(crate) fn into_params(self, cluster: ClusterSpec) -> suite::Params {
        suite::Params {
            cluster,
            parts: self.parts,
            runs: self.runs,
            traffic: self.traffic.into_config(),
            long_run_duration: Duration::from_secs(self.long),
            connections: self.connections,
            idle_duration: Duration::from_secs(self.idle_seconds),
            failover: failover::Params { kills: self.kills, ..failover::Params::DEFAULT },
            cold_start: cold_start::Params {
                stored_bytes: self.cold_mib << 20,
                ..cold_start::Params::DEFAULT
            },
            stored_messages: self.stored,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn sweep_accepts_rate_list_or_range_but_not_both() {
        let rates = |args: &[&str]| {
            let argv = ["load", "sweep"].iter().chain(args);
            match Cli::try_parse_from(argv).map(|cli| cli.command) {
                Ok(Command::Sweep { rates, .. }) => Some(rates.into_rates()),
                _ => None,
            }
        };
        assert_eq!(rates(&["--rates", "100,200"]), Some(vec![100, 200]));
        let steps = ["--from", "100", "--to", "400", "--steps", "3"];
        assert_eq!(rates(&steps), Some(vec![100, 200, 400]));
        assert_eq!(rates(&["--rates", "100", "--from", "5"]), None);
    }
}
