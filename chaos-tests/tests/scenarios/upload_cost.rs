//! Checks the work that a real cluster does per MiB of an uploaded file, to catch performance
//! regressions.
//!
//! The limits are generous, because heartbeats and repairs add to the counts on a slow machine.

use anyhow::{Result, ensure};
use heliograph_chaos_tests::{
    cluster::ClientProtocol,
    load::{
        benchmarks::file_transfer,
        target::{ClusterSpec, TargetCluster},
    },
};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn work_per_uploaded_mib_stays_within_limits() -> Result<()> {
    let client = ClientProtocol::Plain;
    let spec = ClusterSpec { nodes: 3, shards: 3, client, radios: false, distances: None };
    let target = TargetCluster::start(&spec).await?;
    let params = file_transfer::Params { mib: 16, concurrency: 4 };
    let cost = file_transfer::run(&target, params).await?.per_mib;
    println!("{cost:?}");
    for (name, actual, limit) in [
        ("entries", cost.entries, 10.0),
        ("RPCs", cost.rpcs, 100.0),
        // Two replicas need a copy. The test fails if every chunk is sent a third time.
        ("MiB sent between nodes", cost.sent_mib, 3.0),
        ("log bytes", cost.log_bytes, 20_000.0),
    ] {
        // A count of 0 means that a metric was renamed.
        ensure!(0.0 < actual && actual <= limit, "{actual} {name} per uploaded MiB");
    }
    Ok(())
}
