//! Runs the load generator against a real cluster, in closed and open loop over REST and WebSocket,
//! and checks its counts.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    load::{
        benchmarks::{closed_loop, groups, open_loop},
        report::LoadReport,
        target::{ClusterSpec, TargetCluster},
        traffic::{ClientTransport, TrafficConfig},
    },
};

/// Number of messages that all senders together keep in flight. It is larger than the number of
/// senders, so each sender has several messages in flight.
const IN_FLIGHT: u32 = 7;
const SENDERS: u32 = 3;
/// Open-loop send rate, low enough for a debug build on a busy machine.
const MESSAGES_PER_SECOND: u32 = 20;

fn traffic(protocol: ClientTransport) -> TrafficConfig {
    TrafficConfig {
        transport: protocol,
        mailboxes: 5,
        content_bytes: 256,
        warm_up: Duration::from_secs(1),
        duration: Duration::from_secs(3),
    }
}

/// Checks the report's counters. The run itself already fails if a message is lost, duplicated or
/// reordered, or if a mailbox is not emptied.
fn assert_report_valid(report: &LoadReport) -> Result<()> {
    ensure!(report.accepted > 0 && report.accept.count == report.accepted, "{report:?}");
    ensure!(report.rejected.is_empty(), "{report:?}");
    ensure!(report.deliver.count > 0 && report.written_bytes_per_message > 0.0, "{report:?}");
    Ok(())
}

async fn run_closed_and_open_loop(
    client: ClientProtocol,
    closed_loop_protocol: ClientTransport,
    open_loop_protocol: ClientTransport,
) -> Result<()> {
    let target = TargetCluster::start(&ClusterSpec {
        nodes: 3,
        shards: 4,
        client,
        radios: false,
        distances: None,
    })
    .await?;
    let plan = closed_loop::Params {
        in_flight: IN_FLIGHT,
        senders: SENDERS,
        traffic: traffic(closed_loop_protocol),
    };
    assert_report_valid(&closed_loop::run(&target, plan).await?)?;
    let plan =
        open_loop::Params { rate: MESSAGES_PER_SECOND, traffic: traffic(open_loop_protocol) };
    let report = open_loop::run(&target, plan).await?;
    assert_report_valid(&report)?;
    // The open loop sends at a fixed rate, so the accepted count cannot exceed the rate times the
    // measured duration.
    ensure!(report.accepted <= u64::from(MESSAGES_PER_SECOND * 3) + 1, "{report:?}");
    Ok(())
}

/// This test and its TLS variant cover both loop types on both transports, and both transports with
/// and without TLS.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn closed_and_open_loop_account_for_all_messages() -> Result<()> {
    run_closed_and_open_loop(ClientProtocol::Plain, ClientTransport::Ws, ClientTransport::Rest)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn closed_and_open_loop_account_for_all_messages_over_tls() -> Result<()> {
    run_closed_and_open_loop(ClientProtocol::Tls, ClientTransport::Rest, ClientTransport::Ws).await
}

/// The benchmark itself fails unless every member reads every message.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn groups_benchmark_measures_each_size() -> Result<()> {
    let spec = ClusterSpec {
        nodes: 1,
        shards: 1,
        client: ClientProtocol::Plain,
        radios: false,
        distances: None,
    };
    let params = groups::Params { sizes: vec![2, 3], text_bytes: 100, in_flight: 4, seconds: 1 };
    let reports = Box::pin(groups::run(&spec, params)).await?;
    ensure!(reports.len() == 2, "{reports:?}");
    for report in reports {
        let readers = u64::from(report.devices - 1);
        ensure!(report.read.count == report.online.accept.count * readers, "{report:?}");
        ensure!(report.client.message_bytes > 100, "{report:?}");
        ensure!(report.client.update_commit_bytes > 0, "{report:?}");
        for phase in [&report.online, &report.offline, &report.concurrent] {
            ensure!(phase.accept.count > 0 && phase.per_message.log_bytes > 100.0, "{report:?}");
        }
    }
    Ok(())
}
