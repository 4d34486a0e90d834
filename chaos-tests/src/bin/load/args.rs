//! Command-line arguments of the `load` program.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, value_parser};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    faults::DistancePreset,
    load::{
        benchmarks::{
            backlog, closed_loop, cold_start, failover, groups, growth, phones, population,
            rate_sweep, reconnect_storm, regions,
        },
        idle_clients::{ClientKind, Distribution},
        suite,
        target::ClusterSpec,
        thresholds::SuitePart,
        traffic,
    },
};

/// Benchmark a cluster's throughput, latency, memory use and failover time. Prints JSON.
#[derive(Debug, Parser)]
#[command(name = "load", max_term_width = 100)]
pub(crate) struct Cli {
    /// Data directory of a running `heliograph dev` cluster [default: start a new cluster]
    #[arg(long, global = true, value_name = "DIR")]
    pub(crate) cluster: Option<PathBuf>,
    /// Number of nodes in the new cluster
    #[arg(long, global = true, default_value_t = 3)]
    nodes: u16,
    /// Number of shards in the new cluster [default: one per node and at least 3, like
    /// `heliograph dev`]
    #[arg(long, global = true)]
    shards: Option<u16>,
    /// Protocol on the new cluster's client port. `phones` and `storm` always use TLS
    #[arg(long, global = true, value_enum, default_value_t = ClientProtocol::Plain)]
    client: ClientProtocol,
    /// Spread the new cluster over three distant zones: `three-regions` for round-trip times of 30,
    /// 80 and 150 ms, or one round-trip time for all zones, such as `150ms`
    #[arg(long, global = true, value_name = "PRESET")]
    distances: Option<DistancePreset>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Like [`Self::cluster_spec`], for a benchmark that always starts its own cluster. Fails if
    /// `--cluster` is given.
    pub(crate) fn own_cluster_spec(&self) -> anyhow::Result<ClusterSpec> {
        anyhow::ensure!(
            self.cluster.is_none(),
            "this benchmark starts its own cluster. Run it without `--cluster`."
        );
        Ok(self.cluster_spec())
    }

    /// Returns the specification of the cluster to start.
    pub(crate) fn cluster_spec(&self) -> ClusterSpec {
        let shards = self.shards.unwrap_or(self.nodes.max(3));
        let radios = matches!(
            self.command,
            Command::Idle { client_kind: ClientKind::Radios, .. } | Command::Entities { .. }
        );
        let Self { nodes, client, distances, .. } = *self;
        ClusterSpec { nodes, shards, client, radios, distances }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Measure throughput while a fixed number of sent messages wait for a response (closed loop)
    Closed {
        #[command(flatten)]
        closed: ClosedLoopFlags,
        /// Number of idle connections to hold open during the run
        #[arg(long, default_value_t = 0)]
        idle_connections: u32,
    },
    /// Measure latency at a fixed send rate (open loop)
    Open {
        /// Send rate in messages per second
        #[arg(long, default_value_t = 500)]
        rate: u32,
        #[command(flatten)]
        traffic: TrafficFlags,
    },
    /// Measure latency at increasing rates until the cluster cannot keep up
    Sweep {
        #[command(flatten)]
        rates: RateFlags,
        /// Write an SVG plot of latency against rate to this file
        #[arg(long, value_name = "FILE")]
        plot: Option<PathBuf>,
        #[command(flatten)]
        traffic: TrafficFlags,
    },
    /// Measure memory use with many idle connections
    Idle {
        /// Number of connections. For more than 10,000, raise the file descriptor limit
        #[arg(long, default_value_t = 10_000)]
        connections: u32,
        /// Kind of client to connect
        #[arg(long, value_enum, default_value_t = ClientKind::Devices)]
        client_kind: ClientKind,
        /// Whether the clients connect to the first node only or to all nodes
        #[arg(long, value_enum, default_value_t = Distribution::First)]
        distribution: Distribution,
        /// Time to keep the connections open, in seconds. Device connections are pinged every 25 to
        /// 45 s, and radio connections every 15 s
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Measure frame latency of calls between devices, compared with a plain TCP forwarder
    Calls {
        /// Number of concurrent calls
        #[arg(long, default_value_t = 500)]
        pairs: u32,
        /// Frames per second sent by each device
        #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=1000))]
        rate: u32,
        /// Payload size of a frame in bytes
        #[arg(long, default_value_t = 200)]
        bytes: usize,
        /// Duration of the measurement in seconds
        #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Upload and download a large file, and measure memory use and speed compared with `cp`
    File {
        /// File size in MiB. The default is 2 GB. Each node needs this much disk space
        #[arg(long, default_value_t = 1_908, value_parser = value_parser!(u32).range(1..=2_048))]
        mib: u32,
        /// Number of 1 MiB chunks in flight
        #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=32))]
        concurrency: u32,
    },
    /// Measure the CPU usage of an idle cluster
    IdleCpu {
        /// Duration of the measurement in seconds
        #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Measure failover time by killing leader nodes with SIGKILL under steady load
    Kill {
        #[command(flatten)]
        kill: FailoverFlags,
    },
    /// Measure a cluster in three regions: send latency, throughput, the stall when a region is
    /// lost, and the rate at which an empty node catches up
    ///
    /// The benchmark takes about 5 minutes, and uses `--distances three-regions` by default. Losing
    /// a region needs `unshare`, `ip`, `nft` and unprivileged user namespaces.
    Regions(regions::Params),
    /// Measure short REST sessions of phones that are mostly offline, over TLS and with the default
    /// rate limits and quotas
    Phones(phones::Params),
    /// Measure throughput and the cost per message over time, among a million devices that are
    /// mostly offline
    ///
    /// Each message goes from a random device to a random device, over one of a few keep-alive REST
    /// connections. The same connections poll and acknowledge for the offline devices. At the end,
    /// the benchmark reads the mailboxes and verifies every message.
    Population(population::Params),
    /// Kill a node, then connect many devices with a backlog at once over TLS, while other clients
    /// keep sending
    Storm(reconnect_storm::Params),
    /// Fill and drain a backlog that is several times larger than a node's memory limit
    Backlog(backlog::Params),
    /// Store files, Mosaic records or Meshtastic accounts and radios in steps, and measure the cost
    /// of writes, reads and idle nodes at each step
    Growth(growth::Params),
    /// Measure latency, throughput and the cost of messages and commits in MLS groups of several
    /// sizes
    Groups(groups::Params),
    /// Measure how a large backlog of undelivered messages affects memory use and throughput,
    /// compared with a small backlog
    Stored {
        /// Number of messages in the large backlog
        #[arg(long, default_value_t = 1_000_000)]
        messages: u64,
        /// Number of stored messages in the small backlog, which the large backlog is compared with
        #[arg(long, default_value_t = 1_000)]
        baseline: u64,
        /// Number of mailboxes that hold the backlog of undelivered messages. Throughput is
        /// measured on different mailboxes
        #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
        backlog_mailboxes: u32,
        /// Seconds to wait before measuring memory. Use more than 30, because nodes write their
        /// state to disk every 30 s
        #[arg(long, default_value_t = 40)]
        settle: u64,
        /// Number of load runs per backlog size. Use 0 to measure only memory
        #[arg(long, default_value_t = 3)]
        runs: u32,
        #[command(flatten)]
        closed: ClosedLoopFlags,
    },
    /// Measure how idle connections affect throughput, by alternating between runs with and without
    /// idle connections
    IdleOverhead {
        /// Number of idle connections
        #[arg(long, default_value_t = 10_000)]
        idle_connections: u32,
        /// Number of pairs of runs
        #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
        runs: u32,
        #[command(flatten)]
        closed: ClosedLoopFlags,
    },
    /// Measure fdatasync latency
    Disk {
        /// Number of synced writes
        #[arg(long, default_value_t = 2_000)]
        writes: u32,
    },
    /// Measure scheduling stalls of the machine itself. Run this on an otherwise idle machine
    Stalls {
        /// Duration of the measurement in seconds
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
    },
    /// Measure cold start time by filling a new cluster and restarting one node repeatedly
    Cold {
        #[command(flatten)]
        cold: ColdStartFlags,
    },
    /// Compare updates of user accounts (entities) with sending messages: sequential and concurrent
    /// write rates, memory use and startup time
    Entities {
        /// Number of concurrent updates, each to a different user account
        #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=20_000))]
        concurrency: u32,
        /// Duration of each load run in seconds
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
        /// Number of user accounts to store before measuring memory use and startup time. The same
        /// number of messages is stored for comparison. Use 0 to measure only write rates
        #[arg(long, default_value_t = 1_000_000)]
        stored_count: u64,
        /// Number of times to restart a node and measure its startup time. This is done with stored
        /// messages, and again with stored user accounts
        #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
        starts: u32,
    },
    /// Compare the throughput of Mosaic records with the throughput of messages. Also measure the
    /// latency of queries by author, in a small and a large data set
    Records {
        /// Number of concurrent record submissions. The benchmark runs twice: first 12 authors
        /// share these submissions, then each concurrent submission has its own author
        #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(1..=10_000))]
        in_flight: u32,
        /// Total number of records to submit
        #[arg(long, default_value_t = 1_000_000)]
        records: u64,
        /// Duration in seconds of each measurement of message throughput or query latency
        #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
        seconds: u64,
        /// Seconds to wait before measuring queries. Use more than 30, because nodes write their
        /// state to disk every 30 s
        #[arg(long, default_value_t = 40)]
        settle: u64,
    },
    /// Run the benchmark suite and compare the results with the performance targets
    ///
    /// The suite takes 30 to 45 minutes. For a shorter run, select fewer benchmarks with `--parts`.
    /// You can also make benchmarks smaller with `--runs 1`, `--kills 5`, `--cold-mib 128` or
    /// `--stored 100000`.
    Suite(SuiteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SuiteArgs {
    /// Comma-separated groups of benchmarks to run
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = SuitePart::ALL)]
    parts: Vec<SuitePart>,
    /// Number of runs of each benchmark. The median is reported
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    runs: u32,
    #[command(flatten)]
    traffic: TrafficFlags,
    /// Duration in seconds of the run that measures bytes and CPU time per message
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    long_run_seconds: u64,
    /// Number of idle connections
    #[arg(long, default_value_t = 10_000)]
    connections: u32,
    /// Duration of the idle CPU measurement in seconds
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..))]
    idle_seconds: u64,
    /// Number of kills in the failover benchmark
    #[arg(long, default_value_t = failover::Params::DEFAULT.kills, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// Amount of message data to store before the cold start benchmark, in MiB
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.stored_bytes >> 20)]
    cold_mib: u64,
    /// Number of undelivered messages to store in the benchmark that measures throughput with a
    /// large backlog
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
            long_run_duration: Duration::from_secs(self.long_run_seconds),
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

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TrafficFlags {
    /// Transport that clients use to reach the relay
    #[arg(long, value_enum, default_value_t = traffic::ClientTransport::Ws)]
    transport: traffic::ClientTransport,
    /// Number of recipient mailboxes, used round-robin
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    mailboxes: u32,
    /// Message size in bytes, before Base64 encoding
    #[arg(long, default_value_t = 256)]
    content_bytes: usize,
    /// Warm-up time in seconds, excluded from the results
    #[arg(long, default_value_t = 3)]
    warm_up: u64,
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    seconds: u64,
}

impl TrafficFlags {
    pub(crate) fn into_config(self) -> traffic::TrafficConfig {
        traffic::TrafficConfig {
            transport: self.transport,
            mailboxes: self.mailboxes,
            content_bytes: self.content_bytes,
            warm_up: Duration::from_secs(self.warm_up),
            duration: Duration::from_secs(self.seconds),
        }
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct ClosedLoopFlags {
    /// Number of messages in flight
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(1..))]
    in_flight: u32,
    /// Number of sending devices. Over WebSocket, each device has one connection, and the relay
    /// processes up to 256 messages at a time per connection. Over REST, each concurrent message
    /// has its own connection
    #[arg(long, default_value_t = traffic::DEFAULT_SENDERS, value_parser = value_parser!(u32).range(1..))]
    connections: u32,
    #[command(flatten)]
    traffic: TrafficFlags,
}

impl ClosedLoopFlags {
    pub(crate) fn into_params(self) -> closed_loop::Params {
        let Self { in_flight, connections, traffic } = self;
        closed_loop::Params { in_flight, senders: connections, traffic: traffic.into_config() }
    }
}

#[derive(Debug, Args)]
pub(crate) struct RateFlags {
    /// Comma-separated rates in messages per second, in increasing order
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["from", "to", "steps"])]
    rates: Vec<u32>,
    /// Lowest rate in messages per second
    #[arg(long, default_value_t = 500, value_parser = value_parser!(u32).range(1..))]
    from: u32,
    /// Highest rate in messages per second
    #[arg(long, default_value_t = 16_000, value_parser = value_parser!(u32).range(1..))]
    to: u32,
    /// Number of rates to test, spaced geometrically between --from and --to
    #[arg(long, default_value_t = 11, value_parser = value_parser!(u32).range(2..))]
    steps: u32,
}

impl RateFlags {
    pub(crate) fn into_rates(self) -> Vec<u32> {
        if self.rates.is_empty() {
            rate_sweep::geometric_rates(self.from, self.to, self.steps)
        } else {
            self.rates
        }
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct FailoverFlags {
    /// Number of kills, rotating through the nodes. Each takes about 15 s
    #[arg(long, default_value_t = failover::Params::DEFAULT.kills, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// Total send rate in messages per second. The traffic comes from 96 senders and goes to 48
    /// mailboxes
    #[arg(long, default_value_t = failover::Params::DEFAULT.rate, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of traffic without faults before each kill. The cluster should not consider any node
    /// dead during this time
    #[arg(long, default_value_t = failover::Params::DEFAULT.steady_period.as_secs())]
    steady_seconds: u64,
}

impl FailoverFlags {
    pub(crate) fn into_params(self) -> failover::Params {
        let steady_period = Duration::from_secs(self.steady_seconds);
        failover::Params { kills: self.kills, rate: self.rate, steady_period }
    }
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct ColdStartFlags {
    /// Amount of message data to store in mailboxes, in MiB
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.stored_bytes >> 20)]
    mib: u64,
    /// Message size in bytes, before Base64 encoding
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.content_bytes)]
    content_bytes: usize,
    /// Number of recipient mailboxes, used round-robin
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.mailboxes, value_parser = value_parser!(u32).range(1..))]
    mailboxes: u32,
    /// Number of times to restart the node and measure its startup time, for each kind of restart
    #[arg(long, default_value_t = cold_start::Params::DEFAULT.starts)]
    starts: u32,
}

impl ColdStartFlags {
    pub(crate) fn into_params(self) -> cold_start::Params {
        cold_start::Params {
            stored_bytes: self.mib << 20,
            content_bytes: self.content_bytes,
            mailboxes: self.mailboxes,
            starts: self.starts,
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
