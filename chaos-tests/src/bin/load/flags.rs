//! Groups of command-line flags that are shared by several commands or configure one benchmark.

use std::time::Duration;

use clap::{Args, value_parser};
use heliograph_chaos_tests::load::{
    benchmarks::{closed_loop, cold_start, failover, rate_sweep},
    generator::traffic,
};

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct TrafficFlags {
    /// Transport that clients use to reach the relay
    #[arg(long, value_enum, default_value_t = traffic::ClientTransport::Ws)]
    over: traffic::ClientTransport,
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
            transport: self.over,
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
    /// Number of sending devices. Over WebSocket each has one connection, on which the relay
    /// processes up to 1,024 messages at a time. Over REST each message in flight has its own
    /// connection
    #[arg(long, default_value_t = closed_loop::DEFAULT_SENDERS, value_parser = value_parser!(u32).range(1..))]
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
    /// Total messages per second, from 96 senders to 48 mailboxes
    #[arg(long, default_value_t = failover::Params::DEFAULT.rate, value_parser = value_parser!(u32).range(1..))]
    rate: u32,
    /// Seconds of steady load before each kill, during which no node should be declared dead
    #[arg(long, default_value_t = failover::Params::DEFAULT.steady_period.as_secs())]
    calm: u64,
}

impl FailoverFlags {
    pub(crate) fn into_params(self) -> failover::Params {
        let steady_period = Duration::from_secs(self.calm);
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
    /// Number of starts to time for each kind of restart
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
