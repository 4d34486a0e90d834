//! Tests a disk rollback: node 2 is restored from an old copy of its data directory after it
//! accepted 30 messages with node 1.

use std::{ops::Range, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    cluster::{ClusterOptions, LocalCluster},
    wire::{Device, RestClient, register},
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use serde_json::json;
use tokio::time::Instant;

use crate::support::read_metric;

/// Timeout for each step, far longer than any step takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

struct Fixture {
    cluster: LocalCluster,
    alice: Device,
    bob: Device,
}

impl Fixture {
    async fn start(name: &'static str) -> Result<Self> {
        let mut cluster = LocalCluster::start(ClusterOptions::three_nodes(name)).await?;
        cluster.wait_healthy(TIMEOUT).await?;
        let mut rest = RestClient::new(cluster.node(1)?.http, None);
        let alice = register(&mut rest, "alice", TIMEOUT).await?;
        let bob = register(&mut rest, "bob", TIMEOUT).await?;
        Ok(Self { cluster, alice, bob })
    }

    /// Sends messages from Alice to Bob, retrying each until it is accepted.
    async fn send(&self, node: u16, numbers: Range<u32>) -> Result<()> {
        let deadline = Instant::now() + TIMEOUT;
        let mut rest = self.alice.rest_client(self.cluster.node(node)?.http);
        for number in numbers {
            let id = format!("m-{number}");
            let body = json!({ "recipient_id": "bob", "message_id": id, "content": "aGVsbG8=" });
            eventually(
                &format!("{id} is accepted"),
                deadline - Instant::now(),
                async || match rest.post("/api/v1/messages/send", &body, TIMEOUT).await {
                    Ok(reply) if reply.status == StatusCode::ACCEPTED => Ok(()),
                    other => Err(other),
                },
            )
            .await;
        }
        Ok(())
    }

    /// Sends 30 messages to nodes 1 and 2 and kills both. Then restores node 2 from its disk copy
    /// and starts nodes 2 and 3.
    async fn accept_and_roll_back(&mut self) -> Result<()> {
        self.send(1, 0..30).await?;
        self.cluster.kill(&[1, 2]).await?;
        self.cluster.restore_disk(2)?;
        self.cluster.restart(&[2, 3])
    }

    async fn wait_for_alarm(&self, node: u16, kind: &str) {
        eventually(&format!("node {node} raises the {kind} alarm"), TIMEOUT, async || {
            let count = read_metric(&self.cluster, node, "heliograph_cluster_alarms", kind).await;
            count.is_ok_and(|count| count > 0.0)
        })
        .await;
    }

    /// Runs `heliograph cluster salvage` for node 1 as the runbook describes, to recover the
    /// messages from its diverged replica. Checks that Bob then receives each of the 42 messages
    /// once.
    async fn salvage_and_receive(&mut self) -> Result<()> {
        for _ in 0..2 {
            self.cluster.run_cluster_command(&["salvage", "1"]).await?;
        }
        // Without a divergence, there is nothing to discard.
        if let Err(plan) = self.cluster.run_cluster_command(&["salvage", "1", "--discard"]).await {
            let plan = plan.to_string();
            ensure!(plan.contains("devices: ") && !plan.contains("were not salvaged"), "{plan}");
            let id = plan.split([' ', '`', '\n']).rfind(|word| word.starts_with("plan-"));
            let id = id.context("no plan id")?.trim_end_matches('.');
            self.cluster
                .run_cluster_command(&["salvage", "1", "--discard", "--confirm-plan", id])
                .await?;
        }
        self.cluster.wait_healthy(TIMEOUT).await?;
        let mut rest = self.bob.rest_client(self.cluster.node(3)?.http);
        let reply = rest.get("/api/v1/messages/receive/bob?limit=100", TIMEOUT).await?;
        let messages = reply.body.as_array().with_context(|| format!("{reply:?}"))?;
        let ids = messages.iter().filter_map(|message| message["message_id"].as_str());
        let mut numbers: Vec<u32> = ids.filter_map(|id| id["m-".len()..].parse().ok()).collect();
        numbers.sort_unstable();
        ensure!(
            numbers == Vec::from_iter(0..42),
            "expected messages 0 to 41 exactly once, got {numbers:?}"
        );
        self.cluster.stop().await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rolled_back_node_detected_by_peer_does_not_vote() -> Result<()> {
    let mut fixture = Fixture::start("rollback-prevented").await?;
    fixture.cluster.stop_node(2).await?;
    fixture.cluster.snapshot_disk(2)?;
    fixture.cluster.restart(&[2])?;
    fixture.cluster.wait_healthy(TIMEOUT).await?;
    fixture.cluster.stop_node(3).await?;
    fixture.accept_and_roll_back().await?;

    fixture.wait_for_alarm(2, "disk-rollback").await;
    let early = tokio::time::timeout(Duration::from_secs(4), fixture.send(3, 30..42)).await;
    ensure!(early.is_err(), "nodes 2 and 3 accepted messages without node 1");
    fixture.cluster.restart(&[1])?;
    fixture.send(3, 30..42).await?;
    fixture.cluster.wait_healthy(TIMEOUT).await?;
    fixture.salvage_and_receive().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn messages_lost_to_stale_majority_are_salvaged() -> Result<()> {
    let mut fixture = Fixture::start("rollback-salvaged").await?;
    salvage_after_divergence(&mut fixture).await.inspect_err(|_| fixture.cluster.keep_logs())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn backup_of_diverged_node_restores_what_salvage_cannot() -> Result<()> {
    let mut fixture = Fixture::start("rollback-backup").await?;
    let content = "QUJD".repeat(50_000);
    let carol = diverge(&mut fixture, Some(&content)).await?;
    let mailbox = async |cluster: &LocalCluster| {
        carol
            .rest_client(cluster.node(3)?.http)
            .get("/api/v1/messages/receive/carol", TIMEOUT)
            .await
            .map_err(anyhow::Error::from)
    };
    ensure!(mailbox(&fixture.cluster).await?.status == StatusCode::UNAUTHORIZED);
    ensure!(fixture.cluster.back_up_with(&["--diverged-node", "2"]).await.is_err());
    fixture.cluster.back_up_with(&["--diverged-node", "1"]).await?;
    fixture.cluster.restore().await?;
    fixture.cluster.restart(&[1, 2, 3])?;
    fixture.cluster.wait_healthy(TIMEOUT).await?;
    let reply = mailbox(&fixture.cluster).await?;
    ensure!(reply.body[0]["content"] == content, "status {}", reply.status);
    fixture.cluster.stop().await
}

/// Leaves node 1 with the only copy of 30 messages for Bob, of a new device, and of that device's
/// message with `content`. Returns the device.
async fn diverge(fixture: &mut Fixture, content: Option<&str>) -> Result<Device> {
    // Stop node 3 first. It then never sees node 2 run after node 2's disk is copied, so it cannot
    // detect the later rollback to that copy.
    fixture.cluster.stop_node(3).await?;
    fixture.cluster.kill(&[2]).await?;
    fixture.cluster.snapshot_disk(2)?;
    fixture.cluster.restart(&[2])?;
    fixture.cluster.wait_ready(2).await?;
    let address = fixture.cluster.node(1)?.http;
    let carol = register(&mut RestClient::new(address, None), "carol", TIMEOUT).await?;
    if let Some(content) = content {
        let body = json!({ "recipient_id": "carol", "message_id": "large", "content": content });
        let reply =
            carol.rest_client(address).post("/api/v1/messages/send", &body, TIMEOUT).await?;
        ensure!(reply.status == StatusCode::ACCEPTED, "{reply:?}");
    }
    fixture.accept_and_roll_back().await?;

    fixture.send(3, 30..42).await?;
    for node in [2, 3] {
        fixture.cluster.wait_ready(node).await?;
    }
    fixture.cluster.restart(&[1])?;
    fixture.wait_for_alarm(1, "replica-diverged").await;
    fixture.cluster.wait_ready(1).await?;
    ensure!(fixture.cluster.status().await?.health != "healthy");
    Ok(carol)
}

async fn salvage_after_divergence(fixture: &mut Fixture) -> Result<()> {
    diverge(fixture, None).await?;
    // Node 1 keeps a separate copy of its replica whose data conflicted with the leader's. That
    // copy must pass `heliograph verify` and must still exist after a restart.
    fixture.cluster.stop_node(1).await?;
    let mut verify = Command::new(fixture.cluster.initial_binary()?);
    let verified = verify.arg("verify").arg(&fixture.cluster.node(1)?.data_dir).output()?;
    ensure!(verified.status.success(), "{verified:?}");
    fixture.cluster.restart(&[1])?;
    fixture.cluster.wait_ready(1).await?;
    let premature = fixture.cluster.run_cluster_command(&["salvage", "1", "--discard"]).await;
    ensure!(premature.is_err_and(|error| error.to_string().contains("--confirm-plan")));
    fixture.salvage_and_receive().await
}
