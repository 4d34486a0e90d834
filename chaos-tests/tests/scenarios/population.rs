//! Runs the population benchmark against real clusters, with a small population.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    cluster::{ClientProtocol, LocalCluster, ManifestNode},
    load::{
        benchmarks::population::{self, Params},
        target::{ClusterSpec, TargetCluster},
    },
    wire::RestClient,
};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::support::read_metric;

/// Maximum time for any wait, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The interval at which a test checks whether a run has reached a step.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const fn spec(nodes: u16) -> ClusterSpec {
    ClusterSpec { nodes, shards: 3, client: ClientProtocol::Plain, radios: false, distances: None }
}

/// Returns the parameters of a run in which offline devices only send.
fn send_only(messages: u64, keys: &Path) -> Params {
    Params {
        online: 0.0,
        polls: 0.0,
        skew: 0.0,
        messages: Some(messages),
        connections: 6,
        keys: Some(keys.to_owned()),
        ..Params::DEFAULT
    }
}

/// Writes `cluster.json` into `dir`, as `heliograph dev` does.
fn write_manifest(cluster: &LocalCluster, dir: &Path) -> Result<()> {
    let entry = |node: &ManifestNode| {
        json!({
            "id": node.id, "pid": node.pid, "http_url": format!("http://{}", node.http),
            "data_dir": node.data_dir, "config": node.config, "log": node.log,
        })
    };
    let nodes: Vec<_> = cluster.nodes().iter().map(entry).collect();
    Ok(fs::write(dir.join("cluster.json"), json!({"format": 1, "nodes": nodes}).to_string())?)
}

async fn sum_metric(cluster: &LocalCluster, name: &str) -> Result<f64> {
    let mut sum = 0.0;
    for id in cluster.ids() {
        sum += read_metric(cluster, id, name, "").await?;
    }
    Ok(sum)
}

fn read_keys(path: &Path) -> Result<Value> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn population_is_measured_and_verified_across_node_restart() -> Result<()> {
    let mut cluster = LocalCluster::start(spec(3).to_options("population")).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    let dir = tempfile::tempdir()?;
    write_manifest(&cluster, dir.path())?;
    let target = TargetCluster::attach(dir.path())?;
    let params = Params {
        devices: 200,
        online: 0.1,
        seconds: 6,
        interval: 2,
        connections: 12,
        rate: Some(100),
        ..Params::DEFAULT
    };
    let restart = async {
        while sum_metric(&cluster, "heliograph_cluster_messages_accepted_total").await? < 5.0 {
            sleep(POLL_INTERVAL).await;
        }
        cluster.kill(&[3]).await?;
        cluster.restart(&[3])?;
        write_manifest(&cluster, dir.path())
    };
    let restart = async { timeout(TIMEOUT, restart).await? };
    let (report, ()) = tokio::try_join!(population::run(&target, params), restart)?;

    let total = &report.total;
    let accepted: u64 = report.intervals.iter().map(|interval| interval.accepted).sum();
    ensure!(report.intervals.len() == 3 && accepted == total.accepted, "{report:?}");
    ensure!(accepted > 0 && report.verified >= accepted && report.inherited == 0, "{report:?}");
    ensure!(total.delivered_per_second > 0.0 && total.backlog > 0, "{total:?}");
    ensure!(total.errors > 0 && total.nodes.len() == 3 && total.per_message.is_none(), "{total:?}");
    ensure!(total.cpu_ms_per_message > 0.0 && total.written_bytes_per_message > 0.0, "{total:?}");
    ensure!(total.read_calls_per_message > 0.0 && total.read_bytes_per_message > 0.0, "{total:?}");
    ensure!(report.disk_bytes.values().filter(|bytes| **bytes > 0).count() == 3, "{report:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn later_run_reuses_keys_and_inherits_backlog() -> Result<()> {
    let (target, dir) = (TargetCluster::start(&spec(1)).await?, tempfile::tempdir()?);
    let keys = dir.path().join("keys.json");
    let first = Params { devices: 20, no_drain: true, ..send_only(20, &keys) };
    let report = population::run(&target, first).await?;
    ensure!((report.total.accepted, report.total.backlog, report.verified) == (20, 20, 0));
    // The setup has used each key, so a message needs only one proposal.
    let cost = report.total.per_message.context("the metrics are missing")?;
    ensure!((1.0..1.3).contains(&cost.proposals), "{cost:?}");
    let first_keys = read_keys(&keys)?["api_keys"].clone();

    // The chance that one of the first devices gets none of 600 messages is below 1 in 10^9.
    let second = Params { devices: 25, polls: 1.0, content_bytes: 64, ..send_only(600, &keys) };
    let report = population::run(&target, second).await?;
    ensure!((report.verified, report.inherited) == (600, 20), "{report:?}");
    ensure!(report.total.backlog < 600, "the polls should receive messages: {report:?}");
    let second_keys = read_keys(&keys)?["api_keys"].clone();
    ensure!(second_keys[19] == first_keys[19] && second_keys[24].is_string());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn population_run_fails_if_one_message_is_missing() -> Result<()> {
    let cluster = LocalCluster::start(spec(1).to_options("population")).await?;
    let dir = tempfile::tempdir()?;
    write_manifest(&cluster, dir.path())?;
    let (target, keys) = (TargetCluster::attach(dir.path())?, dir.path().join("keys.json"));
    let params = || Params { devices: 1, rate: Some(20), ..send_only(60, &keys) };
    population::run(&target, Params { messages: Some(1), ..params() }).await?;

    // Delete the first message of the second run, where the sequence numbers show no gap.
    let file = read_keys(&keys)?;
    let id = format!("chaos-{:08x}-0", file["runs"][0]["id"].as_u64().context("no run id")?);
    let mut rest = RestClient::new(cluster.node(1)?.http, file["api_keys"][0].as_str());
    let delete = async {
        let path = format!("/api/v1/messages/receive/{id}?limit=1&wait=50");
        let body = json!({"message_id": rest.get(&path, TIMEOUT).await?.body[0]["message_id"]});
        anyhow::Ok(rest.post("/api/v1/messages/acknowledge", &body, TIMEOUT).await?.body)
    };
    let (result, deleted) = tokio::join!(population::run(&target, params()), delete);
    ensure!(deleted?["acknowledged"] == 1);
    let error = result.err().context("the run should fail")?.to_string();
    ensure!(error.contains("1 of 60 accepted messages lost"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn population_messages_expire_after_their_ttl() -> Result<()> {
    let (target, dir) = (TargetCluster::start(&spec(1)).await?, tempfile::tempdir()?);
    // The first message expires about 4 s before the last one is sent.
    let keys = dir.path().join("keys.json");
    let params = Params { devices: 1, rate: Some(1), ttl: Some(1), ..send_only(6, &keys) };
    let error = population::run(&target, params).await.err().context("the run should fail")?;
    ensure!(error.to_string().contains("was accepted but never arrived"), "{error}");
    Ok(())
}

/// The devices fill ten times as many pages as a node caches, and each checkpoint changes only a few
/// rows per page. These are the conditions of a large cluster.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn page_reads_and_writes_per_message_stay_within_limits() -> Result<()> {
    const MESSAGES: u64 = 1_500;
    /// The limits for each replica. They are estimates with room for slow machines.
    const LIMITS: [(&str, f64); 2] = [
        ("heliograph_storage_state_page_reads_total", 7.0),
        ("heliograph_storage_state_page_writes_total", 0.4),
    ];
    let mut options = spec(3).to_options("pages");
    for (name, value) in [("NODE__MEMORY", "128MiB"), ("TEST_HOOKS__CHECKPOINT_AGE", "2s")] {
        options.settings.push((format!("HELIOGRAPH_{name}"), value.to_owned()));
    }
    let mut cluster = LocalCluster::start(options).await?;
    cluster.wait_healthy(TIMEOUT).await?;
    let dir = tempfile::tempdir()?;
    write_manifest(&cluster, dir.path())?;
    let (target, keys) = (TargetCluster::attach(dir.path())?, dir.path().join("keys.json"));
    // The cost per message depends on the number of messages in a checkpoint. The rate is therefore
    // fixed, and low enough for a busy machine.
    let params = |messages| Params {
        devices: 4_000,
        connections: 48,
        rate: Some(50),
        no_drain: true,
        ..send_only(messages, &keys)
    };
    population::run(&target, params(300)).await?;
    let mut before = Vec::new();
    for (name, _) in LIMITS {
        before.push(sum_metric(&cluster, name).await?);
    }
    population::run(&target, params(MESSAGES)).await?;
    for ((name, limit), before) in LIMITS.into_iter().zip(before) {
        let actual = (sum_metric(&cluster, name).await? - before) / (3 * MESSAGES) as f64;
        println!("{name}: {actual:.2} per message and replica");
        ensure!(0.0 < actual && actual <= limit, "{name}: {actual} per message and replica");
    }
    Ok(())
}
