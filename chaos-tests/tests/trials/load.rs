//! The load generator on a real cluster: both loops, by both ways, everything accounted for.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    cluster::ClientPort,
    load::{
        closed, open,
        report::LoadReport,
        stored,
        target::{Fresh, Target},
        traffic::{Over, Traffic},
    },
};

/// Messages in flight, of fewer senders.
const IN_FLIGHT: u32 = 7;
const SENDERS: u32 = 3;
/// Messages a second: an unoptimised cluster on a busy machine carries them.
const RATE: u32 = 20;

fn traffic(over: Over) -> Traffic {
    Traffic {
        over,
        mailboxes: 5,
        content_bytes: 256,
        warm_up: Duration::from_secs(1),
        time: Duration::from_secs(3),
    }
}

/// The run itself fails when something accepted is not delivered or a mailbox not emptied.
fn assert_good(report: &LoadReport) -> Result<()> {
    ensure!(report.accepted > 0 && report.accept.count == report.accepted, "{report:?}");
    ensure!(report.refused.is_empty() && report.out_of_order == 0, "{report:?}");
    ensure!(report.deliver.count > 0 && report.written_bytes_per_message > 0.0, "{report:?}");
    Ok(())
}

async fn both_loops(client: ClientPort, closed_over: Over, open_over: Over) -> Result<()> {
    let target =
        Target::fresh(&Fresh { nodes: 3, shards: 4, client, radios: false, apart_ms: 0 }).await?;
    let plan =
        closed::Plan { in_flight: IN_FLIGHT, senders: SENDERS, traffic: traffic(closed_over) };
    assert_good(&closed::run(&target, plan).await?)?;
    let plan = open::Plan { rate: RATE, traffic: traffic(open_over) };
    let report = open::run(&target, plan).await?;
    assert_good(&report)?;
    // Every message is sent, whatever the answers: at most those under way at the end of the measured
    // time are not counted.
    ensure!(report.accepted <= u64::from(RATE * 3) + 1, "{report:?}");
    Ok(())
}

/// Together they have each loop over each way, and each way by each port.
#[tokio::test(flavor = "multi_thread")]
async fn both_loops_are_accounted_for() -> Result<()> {
    both_loops(ClientPort::Plain, Over::Ws, Over::Rest).await
}

#[tokio::test(flavor = "multi_thread")]
async fn both_loops_are_accounted_for_with_tls() -> Result<()> {
    both_loops(ClientPort::Tls, Over::Rest, Over::Ws).await
}

/// More than may wait for an id that nobody has registered.
#[tokio::test(flavor = "multi_thread")]
async fn mailboxes_can_be_filled() -> Result<()> {
    let fresh =
        Fresh { nodes: 1, shards: 1, client: ClientPort::Plain, radios: false, apart_ms: 0 };
    let load = closed::Plan { in_flight: IN_FLIGHT, senders: SENDERS, traffic: traffic(Over::Ws) };
    let plan = stored::Plan {
        baseline: 1,
        messages: 400,
        mailboxes: 2,
        settle: Duration::ZERO,
        runs: 0,
        load,
    };
    stored::run(&Target::fresh(&fresh).await?, plan).await.map(drop)
}
