//! Checks the work that a real cluster does per message, to catch performance regressions.
//!
//! The limits are generous, because a slow machine batches fewer messages, and has a larger share of
//! its messages in flight when the measurement ends. Most are twice the usual count or more.

use std::time::Duration;

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    load::{
        benchmarks::closed_loop,
        cost::MessageCost,
        generator::traffic::{ClientTransport, TrafficConfig},
        target::{ClusterSpec, TargetCluster},
    },
};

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
async fn work_per_message_stays_within_limits() -> Result<()> {
    let client = ClientProtocol::Plain;
    let spec = ClusterSpec { nodes: 3, shards: 3, client, radios: false, link_delay_ms: 0 };
    let target = TargetCluster::start(&spec).await?;
    for (transport, mailboxes, in_flight, limit) in WORKLOADS {
        let (warm_up, duration) = (Duration::from_secs(1), Duration::from_secs(2));
        let traffic = TrafficConfig { transport, mailboxes, content_bytes: 256, warm_up, duration };
        let params = closed_loop::Params { in_flight, senders: 6, traffic };
        let cost = closed_loop::run(&target, params).await?.per_message;
        let workload = format!("{transport:?}, {mailboxes} mailboxes, {in_flight} in flight");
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
    }
    Ok(())
}
