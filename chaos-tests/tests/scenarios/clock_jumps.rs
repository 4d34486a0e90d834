//! Tests wall clock jumps on all nodes, injected with libfaketime.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    clock::unix_seconds,
    cluster::{ClockMode, ClusterOptions, LocalCluster},
    wire::{Device, RestClient, register},
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::support::read_metric;

/// Timeout for each step, far longer than any step should take.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Time to wait for data to expire. It is long enough for every leader to check for expired data
/// twice.
const EXPIRY_DELAY: Duration = Duration::from_millis(2_500);
const NODES: [u16; 3] = [1, 2, 3];
const DAY_SECONDS: i64 = 24 * 60 * 60;

/// Three nodes, and a device that sends messages and files to itself.
struct Fixture {
    cluster: LocalCluster,
    device: Device,
}

impl Fixture {
    async fn start(name: &'static str) -> Result<Self> {
        let options =
            ClusterOptions { clocks: ClockMode::Faulty, ..ClusterOptions::three_nodes(name) };
        let cluster = LocalCluster::start(options).await?;
        let device =
            register(&mut RestClient::new(cluster.node(1)?.http, None), "bob", TIMEOUT).await?;
        // A shard without entries takes its first date from the wall clock, at its first check for
        // expired data. That must happen before a test changes the clocks.
        sleep(EXPIRY_DELAY).await;
        Ok(Self { cluster, device })
    }

    fn rest(&self, node: u16) -> Result<RestClient> {
        Ok(self.device.rest_client(self.cluster.node(node)?.http))
    }

    /// Sets all clocks, and waits until the nodes have read them and have acted on them.
    async fn set_clocks(&self, offset: i64) -> Result<()> {
        NODES.iter().try_for_each(|node| self.cluster.clock(*node)?.set_offset(offset))?;
        sleep(Duration::from_secs(1) + EXPIRY_DELAY).await;
        Ok(())
    }

    /// Posts until the request does not fail with 503. Leaders may be changing.
    async fn post(&self, node: u16, path: &str, body: Value) -> Result<Value> {
        let mut rest = self.rest(node)?;
        let reply = eventually("the node is available", TIMEOUT, async || {
            match rest.post(path, &body, TIMEOUT).await {
                Ok(reply) if reply.status == StatusCode::SERVICE_UNAVAILABLE => Err(reply),
                other => Ok(other),
            }
        })
        .await?;
        ensure!(reply.status == StatusCode::ACCEPTED, "{path}: {reply:?}");
        Ok(reply.body)
    }

    /// Sends a message, and checks that its timestamp is `offset` seconds from the correct time.
    async fn send(&self, id: &str, ttl: i64, offset: i64) -> Result<()> {
        let body =
            json!({"recipient_id": "bob", "message_id": id, "content": "aGk=", "ttl_seconds": ttl});
        let accepted = self.post(1, "/api/v1/messages/send", body).await?;
        let timestamp = accepted["timestamp"].as_u64().context("the response has no timestamp")?;
        let error = timestamp.abs_diff(unix_seconds().saturating_add_signed(offset));
        ensure!(error < 300, "the timestamp of {id} is off by {error} s");
        Ok(())
    }

    /// Sends one file through each node. Returns the files' ids.
    async fn send_files(&self, name: &str) -> Result<Vec<String>> {
        let mut files = Vec::new();
        for node in NODES {
            let body = json!({"recipient_id": "bob", "message_id": format!("{name}-{node}"),
                "file_data": "aGk=", "ttl_seconds": DAY_SECONDS});
            let accepted = self.post(node, "/api/v1/files/send", body).await?;
            files.push(
                accepted["file_id"].as_str().context("the response has no file id")?.to_owned(),
            );
        }
        Ok(files)
    }

    /// Returns how many of the files can be downloaded.
    async fn count_stored(&self, files: &[String]) -> Result<usize> {
        let mut count = 0;
        for file in files {
            let response = self.rest(2)?.get_raw(&format!("/api/v1/files/{file}"), TIMEOUT).await?;
            count += usize::from(response.status == StatusCode::OK && response.bytes == "hi");
        }
        Ok(count)
    }

    /// Returns the ids of the waiting messages, without those that announce files.
    async fn pending_ids(&self) -> Result<Vec<String>> {
        let reply = self.rest(3)?.get("/api/v1/messages/receive/bob", TIMEOUT).await?;
        let messages = reply.body.as_array().with_context(|| format!("{reply:?}"))?;
        let ids = messages.iter().filter_map(|message| message["message_id"].as_str());
        Ok(ids.filter(|id| id.starts_with("m-")).map(str::to_owned).collect())
    }

    /// Waits until status and the metric show the clock alarm, or until neither does.
    async fn wait_for_alarm(&mut self, is_raised: bool) {
        let expected = if is_raised { "degraded" } else { "healthy" };
        eventually(&format!("the cluster is {expected}"), TIMEOUT, async || {
            let mut alarms = 0.0;
            for node in NODES {
                alarms +=
                    read_metric(&self.cluster, node, "heliograph_cluster_alarms", "clock-jump")
                        .await
                        .expect("the node should serve its metrics");
            }
            let health =
                self.cluster.status().await.expect("the status request should succeed").health;
            if (alarms > 0.0) == is_raised && health == expected {
                Ok(())
            } else {
                Err((alarms, health))
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires libfaketime"]
async fn interop_temporary_one_year_clock_jump_deletes_nothing() -> Result<()> {
    let mut fixture = Fixture::start("clocks-return").await?;
    fixture.send("m-before", DAY_SECONDS, 0).await?;
    let files = fixture.send_files("before").await?;

    fixture.set_clocks(365 * DAY_SECONDS).await?;
    ensure!(fixture.pending_ids().await? == ["m-before"], "the jump deleted a message");
    fixture.wait_for_alarm(true).await;

    fixture.set_clocks(0).await?;
    fixture.wait_for_alarm(false).await;
    fixture.send("m-after", DAY_SECONDS, 0).await?;
    fixture.send_files("after").await?;
    ensure!(fixture.pending_ids().await? == ["m-before", "m-after"]);
    ensure!(fixture.count_stored(&files).await? == files.len(), "the jump deleted a file");
    for node in NODES {
        ensure!(
            fixture.cluster.has_clock_offset(node, 0).await?,
            "node {node} sends an incorrect Date header"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires libfaketime"]
async fn interop_device_registered_during_clock_jump_keeps_its_files() -> Result<()> {
    let mut fixture = Fixture::start("clocks-owner").await?;
    fixture.set_clocks(-2 * 60 * 60).await?;
    fixture.wait_for_alarm(true).await;
    let address = fixture.cluster.node(1)?.http;
    let carol = register(&mut RestClient::new(address, None), "carol", TIMEOUT).await?;
    // A file is bound to its recipient's registration only after the first use of an API key.
    let reply = carol.rest_client(address).get("/api/v1/messages/receive/carol", TIMEOUT).await?;
    ensure!(reply.status == StatusCode::OK, "{reply:?}");
    let body = json!({"recipient_id": "carol", "message_id": "photo", "file_data": "aGk="});
    let accepted = fixture.post(1, "/api/v1/files/send", body).await?;
    let file = accepted["file_id"].as_str().context("the response has no file id")?;

    fixture.set_clocks(0).await?;
    fixture.wait_for_alarm(false).await;
    // Node 2 has not cached the API key, so it reads the registration after the correction.
    let mut rest = carol.rest_client(fixture.cluster.node(2)?.http);
    let response = rest.get_raw(&format!("/api/v1/files/{file}"), TIMEOUT).await?;
    ensure!(response.status == StatusCode::OK, "the download failed with {}", response.status);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about 30 s; run by .ci/night"]
async fn nightly_operator_confirms_outage_and_resets_future_shard_time() -> Result<()> {
    let mut fixture = Fixture::start("clocks-confirm").await?;
    fixture.send("m-before", DAY_SECONDS, 0).await?;
    let mut files = fixture.send_files("before").await?;

    fixture.cluster.kill(&NODES).await?;
    fixture.set_clocks(10 * DAY_SECONDS).await?;
    fixture.cluster.restart(&NODES)?;
    for node in NODES {
        fixture.cluster.wait_ready(node).await?;
    }
    fixture.wait_for_alarm(true).await;
    fixture.send("m-during", DAY_SECONDS, 10 * DAY_SECONDS).await?;
    files.extend(fixture.send_files("during").await?);

    fixture.cluster.run_cluster_command(&["clock", "confirm"]).await?;
    fixture.wait_for_alarm(false).await;

    fixture.set_clocks(0).await?;
    fixture.wait_for_alarm(true).await;
    fixture.send_files("ahead").await?;
    fixture.cluster.run_cluster_command(&["clock", "reset"]).await?;
    fixture.wait_for_alarm(false).await;
    fixture.send("m-after", DAY_SECONDS, 0).await?;
    fixture.send_files("after").await?;
    ensure!(fixture.pending_ids().await? == ["m-before", "m-during", "m-after"]);
    ensure!(fixture.count_stored(&files).await? == files.len());
    Ok(())
}
