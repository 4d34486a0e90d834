//! Checks the work that a real cluster does per message, to catch performance regressions.
//!
//! The limits are generous, because a slow machine batches fewer messages, and has a larger share of
//! its messages in flight when the measurement ends. Most are twice the usual count or more.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    load::{
        benchmarks::{backlog, closed_loop, phones, reconnect_storm},
        cost::MessageCost,
        target::{ClusterSpec, TargetCluster},
        traffic::{ClientTransport, TrafficConfig},
    },
};

const CLUSTER: ClusterSpec = ClusterSpec {
    nodes: 3,
    shards: 3,
    client: ClientProtocol::Plain,
    radios: false,
    distances: None,
};

/// The work for messages in flight is counted, but the messages are not. A measurement is accurate
/// enough if it has accepted this many times the number of messages in flight.
const MIN_ROUND_TRIPS: u64 = 8;
/// The durations of a measurement and of its repetitions on a machine that is too slow for that.
const MEASUREMENT_SECONDS: [u64; 4] = [2, 8, 32, 128];

const fn limit(proposals: f64, entries: f64, rpcs: f64, log_bytes: f64) -> MessageCost {
    MessageCost { proposals, entries, rpcs, log_bytes }
}

/// The transport, mailboxes, messages in flight and highest allowed cost of each workload.
const WORKLOADS: [(ClientTransport, u32, u32, MessageCost); 5] = [
    (ClientTransport::Ws, 1, 1, limit(2.5, 2.5, 10.0, 3_000.0)),
    (ClientTransport::Ws, 1, 128, limit(1.5, 0.2, 1.5, 2_000.0)),
    (ClientTransport::Ws, 1, 1024, limit(2.2, 0.05, 2.0, 3_000.0)),
    (ClientTransport::Ws, 100, 128, limit(2.5, 0.4, 3.0, 2_200.0)),
    (ClientTransport::Rest, 100, 128, limit(2.5, 0.4, 4.0, 2_200.0)),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn work_per_message_stays_within_limits() -> Result<()> {
    let target = TargetCluster::start(&CLUSTER).await?;
    for (transport, mailboxes, in_flight, limit) in WORKLOADS {
        let mut cost = None;
        for seconds in MEASUREMENT_SECONDS {
            let (warm_up, duration) = (Duration::from_secs(1), Duration::from_secs(seconds));
            let traffic =
                TrafficConfig { transport, mailboxes, content_bytes: 256, warm_up, duration };
            let params = closed_loop::Params { in_flight, senders: 6, traffic };
            let report = closed_loop::run(&target, params).await?;
            cost = Some(report.per_message);
            if report.accepted >= MIN_ROUND_TRIPS * u64::from(in_flight) {
                break;
            }
        }
        let cost = cost.expect("there is at least one measurement");
        let workload = format!("{transport:?}, {mailboxes} mailboxes, {in_flight} in flight");
        check_cost(&workload, cost, limit)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn work_per_phone_session_stays_within_limits() -> Result<()> {
    let params = phones::Params { phones: 32, online: 8, content_bytes: 256, seconds: 2 };
    let report = phones::run(&CLUSTER, params).await?.load;
    let is_rate_limited = report.rejected.keys().any(|cause| cause.starts_with("429"));
    ensure!(!is_rate_limited, "the default limits rejected a phone: {:?}", report.rejected);
    check_cost("phones", report.per_message, limit(3.5, 3.0, 20.0, 4_000.0))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn work_in_reconnect_storm_stays_within_limits() -> Result<()> {
    let params = reconnect_storm::Params { devices: 50, backlog: 20, rate: 20, steady_seconds: 1 };
    let cost = reconnect_storm::run(&CLUSTER, params).await?.per_message;
    check_cost("reconnect storm", cost, limit(1.0, 1.0, 5.0, 1_000.0))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn work_to_fill_and_drain_backlog_stays_within_limits() -> Result<()> {
    let params = backlog::Params {
        mib: 8,
        memory_mib: 256,
        content_bytes: 4_096,
        mailboxes: 20,
        concurrency: 5,
    };
    let cost = backlog::run(&CLUSTER, params).await?.per_message;
    check_cost("backlog", cost, limit(2.5, 0.5, 4.0, 30_000.0))
}

fn check_cost(workload: &str, cost: MessageCost, limit: MessageCost) -> Result<()> {
    println!("{workload}: {cost:?}");
    for (name, actual, limit) in [
        ("proposals", cost.proposals, limit.proposals),
        ("entries", cost.entries, limit.entries),
        ("RPCs", cost.rpcs, limit.rpcs),
        ("log bytes", cost.log_bytes, limit.log_bytes),
    ] {
        // A count of 0 means that a metric was renamed.
        ensure!(0.0 < actual && actual <= limit, "{workload}: {actual} {name} per message");
    }
    Ok(())
}
