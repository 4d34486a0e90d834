//! The wall clocks of all nodes jump, by libfaketime.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    clock::unix_seconds,
    cluster::{Clocks, LocalCluster, Options},
    faults::clock::library,
    wire::{Device, Rest, register},
};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::support::metric;

/// Far longer than anything here takes.
const DEADLINE: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(100);
/// Long enough for every leader to check for expired data twice.
const EXPIRY_TICKS: Duration = Duration::from_millis(2_500);
const NODES: [u16; 3] = [1, 2, 3];
const DAY: i64 = 24 * 60 * 60;

/// Three nodes, and a device that sends messages and files to itself.
struct Scene {
    cluster: LocalCluster,
    device: Device,
}

impl Scene {
    /// Returns `None` if libfaketime is missing, except in CI.
    async fn start(name: &'static str) -> Result<Option<Self>> {
        if library().is_none() && std::env::var_os("CI").is_none() {
            eprintln!("skipped: libfaketime is not installed");
            return Ok(None);
        }
        let options = Options { clocks: Clocks::Faulty, ..Options::three(name) };
        let cluster = LocalCluster::start(options).await?;
        let device = register(&mut Rest::new(cluster.node(1)?.http, None), "bob", DEADLINE).await?;
        Ok(Some(Self { cluster, device }))
    }

    fn rest(&self, node: u16) -> Result<Rest> {
        Ok(self.device.rest(self.cluster.node(node)?.http))
    }

    /// Sets all clocks, and waits until the nodes have read them and have acted on them.
    async fn set_clocks(&self, offset: i64) -> Result<()> {
        NODES.iter().try_for_each(|node| self.cluster.clock(*node)?.set(offset))?;
        sleep(Duration::from_secs(1) + EXPIRY_TICKS).await;
        Ok(())
    }

    /// Posts until the request does not fail with 503. Leaders may be changing.
    async fn post(&self, node: u16, path: &str, body: Value) -> Result<Value> {
        let until = Instant::now() + DEADLINE;
        loop {
            let reply = self.rest(node)?.post(path, &body, DEADLINE).await?;
            if reply.status != StatusCode::SERVICE_UNAVAILABLE || Instant::now() > until {
                ensure!(reply.status == StatusCode::ACCEPTED, "{path}: {reply:?}");
                return Ok(reply.body);
            }
            sleep(POLL).await;
        }
    }

    /// Sends a message, and checks that its timestamp is `offset` seconds from the correct time.
    async fn send(&self, id: &str, ttl: i64, offset: i64) -> Result<()> {
        let body =
            json!({"recipient_id": "bob", "message_id": id, "content": "aGk=", "ttl_seconds": ttl});
        let accepted = self.post(1, "/api/v1/messages/send", body).await?;
        let timestamp = accepted["timestamp"].as_u64().context("no timestamp")?;
        let error = timestamp.abs_diff(unix_seconds().saturating_add_signed(offset));
        ensure!(error < 300, "the timestamp of {id} is off by {error} s");
        Ok(())
    }

    /// Sends one file through each node. Returns the files' ids.
    async fn send_files(&self, name: &str) -> Result<Vec<String>> {
        let mut files = Vec::new();
        for node in NODES {
            let body = json!({"recipient_id": "bob", "message_id": format!("{name}-{node}"),
                "file_data": "aGk=", "ttl_seconds": DAY});
            let accepted = self.post(node, "/api/v1/files/send", body).await?;
            files.push(accepted["file_id"].as_str().context("no file id")?.to_owned());
        }
        Ok(files)
    }

    /// Returns how many of the files can be downloaded.
    async fn stored(&self, files: &[String]) -> Result<usize> {
        let mut count = 0;
        for file in files {
            let answer = self.rest(2)?.fetch(&format!("/api/v1/files/{file}"), DEADLINE).await?;
            count += usize::from(answer.status == StatusCode::OK && answer.bytes == "hi");
        }
        Ok(count)
    }

    /// Returns the ids of the waiting messages, without those that announce files.
    async fn waiting(&self) -> Result<Vec<String>> {
        let reply = self.rest(3)?.get("/api/v1/messages/receive/bob", DEADLINE).await?;
        let messages = reply.body.as_array().with_context(|| format!("{reply:?}"))?;
        let ids = messages.iter().filter_map(|message| message["message_id"].as_str());
        Ok(ids.filter(|id| id.starts_with("m-")).map(str::to_owned).collect())
    }

    /// Waits until status and the metric show the clock alarm, or until neither does.
    async fn wait_for_alarm(&mut self, is_raised: bool) -> Result<()> {
        let until = Instant::now() + DEADLINE;
        loop {
            let mut alarms = 0.0;
            for node in NODES {
                alarms +=
                    metric(&self.cluster, node, "heliograph_cluster_alarms", "clock-jump").await?;
            }
            let health = self.cluster.standing().await?.health;
            if (alarms > 0.0) == is_raised
                && health == if is_raised { "degraded" } else { "healthy" }
            {
                return Ok(());
            }
            ensure!(Instant::now() < until, "{alarms} clock alarms, and the cluster is {health}");
            sleep(POLL).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clocks_that_jump_a_year_and_return_delete_nothing() -> Result<()> {
    let Some(mut scene) = Scene::start("clocks-return").await? else { return Ok(()) };
    scene.send("m-before", DAY, 0).await?;
    let files = scene.send_files("before").await?;

    scene.set_clocks(365 * DAY).await?;
    ensure!(scene.waiting().await? == ["m-before"], "the jump deleted a message");
    scene.wait_for_alarm(true).await?;

    scene.set_clocks(0).await?;
    scene.wait_for_alarm(false).await?;
    scene.send("m-after", DAY, 0).await?;
    scene.send_files("after").await?;
    ensure!(scene.waiting().await? == ["m-before", "m-after"]);
    ensure!(scene.stored(&files).await? == files.len(), "the jump deleted a file");
    for node in NODES {
        ensure!(scene.cluster.is_off_by(node, 0).await?, "node {node} sends a wrong Date header");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes about half a minute: .ci/night runs it"]
async fn operator_confirms_an_outage_and_resets_a_future_date() -> Result<()> {
    let Some(mut scene) = Scene::start("clocks-confirm").await? else { return Ok(()) };
    scene.send("m-short", DAY, 0).await?;
    scene.send("m-long", 3 * DAY, 0).await?;
    let old_files = scene.send_files("before").await?;

    scene.cluster.kill(&NODES).await?;
    scene.set_clocks(2 * DAY).await?;
    scene.cluster.restart(&NODES)?;
    for node in NODES {
        scene.cluster.ready(node).await?;
    }
    scene.wait_for_alarm(true).await?;
    scene.send("m-during", DAY, 2 * DAY).await?;
    let new_files = scene.send_files("during").await?;
    ensure!(scene.waiting().await? == ["m-short", "m-long", "m-during"]);

    scene.cluster.operate(&["clock", "confirm"]).await?;
    scene.wait_for_alarm(false).await?;
    let until = Instant::now() + DEADLINE;
    while scene.waiting().await? != ["m-long", "m-during"] || scene.stored(&old_files).await? > 0 {
        ensure!(Instant::now() < until, "expiry does not catch up");
        sleep(POLL).await;
    }

    scene.set_clocks(0).await?;
    scene.wait_for_alarm(true).await?;
    scene.send_files("ahead").await?;
    scene.cluster.operate(&["clock", "reset"]).await?;
    scene.wait_for_alarm(false).await?;
    scene.send("m-after", DAY, 0).await?;
    scene.send_files("after").await?;
    ensure!(scene.waiting().await? == ["m-long", "m-during", "m-after"]);
    ensure!(scene.stored(&new_files).await? == new_files.len());
    Ok(())
}
