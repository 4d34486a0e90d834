//! Verifies that the history checker detects deliberate violations of the delivery guarantees.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use heliograph_chaos_tests::{
    checker::{Anomaly, Expectation, check},
    cluster::ClusterOptions,
    history::MailboxNumber,
    scenario::Scenario,
    wire::{DeliveredMessage, RestClient, register},
    workload::WorkloadConfig,
};
use hyper::StatusCode;
use serde_json::json;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Time to wait for deliveries, which always elapses because messages are lost. It is longer than a
/// recipient needs to fail over to another node.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(5), Duration::from_secs(10));

/// Simulates a relay that loses and invents messages, and expects the checker to report both.
///
/// A client with the recipient's API key acknowledges messages before the recipient reads them.
/// Another client sends a message that is not part of the workload.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn checker_detects_lost_and_forged_messages() -> Result<()> {
    // Use few mailboxes, so that each gets many messages. The delivery checker notices the messages
    // that the attacker removed only if later messages of the same priority follow them. One
    // recipient of each client type is enough for this test.
    let config = WorkloadConfig {
        mailboxes: 4,
        send_interval: Duration::from_millis(125),
        ..WorkloadConfig::light()
    };
    let mut scenario = Scenario::start(ClusterOptions::three_nodes("detects"), config).await?;
    let nodes = scenario.cluster.client_addresses();
    scenario.run_traffic(Duration::from_secs(4)).await?;
    let victim = scenario.workload.owners()[0].clone();
    let mut attacker = victim.rest_client(nodes[1]);
    let stolen = steal_messages(&mut attacker, &victim.id).await?;
    let outsider =
        register(&mut RestClient::new(nodes[2], None), "stranger", REQUEST_TIMEOUT).await?;
    let body = json!({"recipient_id": scenario.workload.owners()[1].id, "message_id": "forged",
        "content": "AA=="});
    let sent = outsider
        .rest_client(nodes[0])
        .post("/api/v1/messages/send", &body, REQUEST_TIMEOUT)
        .await?;
    ensure!(sent.status == StatusCode::ACCEPTED, "{sent:?}");
    scenario.workload.driver.start_recipients();

    let Scenario { mut cluster, recorder, workload, .. } = scenario;
    let report = workload.finish_with_timeout(DELIVERY_TIMEOUT).await?;
    cluster.stop().await?;
    ensure!(report.missing == stolen as u64, "expected {stolen} missing messages: {report:?}");
    let verdict = check(&recorder.history(), &EXPECTATION);
    ensure!(!verdict.passed(), "{verdict}");
    let lost = verdict
        .anomalies()
        .filter(|finding| matches!(finding, Anomaly::Lost { mailbox: MailboxNumber(0), .. }));
    ensure!(lost.count() == stolen, "{verdict}");
    let is_gap =
        |finding: &Anomaly| matches!(finding, Anomaly::Gap { mailbox: MailboxNumber(0), .. });
    ensure!(verdict.anomalies().any(is_gap), "{verdict}");
    let is_forged = |finding: &Anomaly| {
        matches!(finding, Anomaly::Unexpected { mailbox: MailboxNumber(1), .. })
    };
    ensure!(verdict.anomalies().any(is_forged), "{verdict}");
    // Only mailbox 0, from which messages were stolen, may be reported as having lost messages.
    let untouched = verdict.anomalies().all(|finding| {
        !matches!(finding, Anomaly::Lost { mailbox: MailboxNumber(number), .. } if *number > 0)
    });
    ensure!(untouched, "{verdict}");
    Ok(())
}

/// Maximum number of messages that the simulated attacker removes from the victim's mailbox.
const MAX_STOLEN_MESSAGES: usize = 3;

async fn steal_messages(attacker: &mut RestClient, victim: &str) -> Result<usize> {
    let path = format!("/api/v1/messages/receive/{victim}?limit={MAX_STOLEN_MESSAGES}&wait=10");
    let reply = attacker.get(&path, REQUEST_TIMEOUT).await?;
    let messages: Vec<DeliveredMessage> = serde_json::from_value(reply.body)?;
    let ids: Vec<_> = messages.iter().map(|message| message.message_id.clone()).collect();
    ensure!(!ids.is_empty(), "the victim's mailbox should not be empty");
    let body = json!({"message_ids": ids});
    let reply = attacker.post("/api/v1/messages/acknowledge", &body, REQUEST_TIMEOUT).await?;
    let acked =
        reply.body["acknowledged"].as_u64().context("the response has no `acknowledged` count")?;
    ensure!(acked == ids.len() as u64, "{reply:?}");
    Ok(ids.len())
}
