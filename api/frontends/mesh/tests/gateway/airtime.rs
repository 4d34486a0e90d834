//! Tests the runbook for gateways that use too much radio airtime.

use heliograph_mesh::{MeshConfig, Plan};
use heliograph_mesh_sim::Seed;
use heliograph_testkit::eventually;

use crate::support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, free_addr};

#[tokio::test]
async fn airtime_is_reported_and_lower_quota_applies_immediately() {
    let cluster = fake_cluster();
    let node_with_quota = |messages| {
        let plan = Plan { name: "free".into(), messages: Some(messages), ..Plan::default() };
        MeshTestNode::start_with(
            &cluster,
            MeshConfig { plans: vec![plan], ..MeshConfig::new(free_addr()) },
        )
    };
    let node = node_with_quota(9);
    let config = heliograph_mesh_sim::RadioSimConfig::default();
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let radio = heliograph_mesh_sim::start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
    let (mut alice, to) =
        (TestSender::register(node.client_addr, 1).await, radio.node_numbers()[0]);
    assert_eq!(alice.send_text(to, "hello").await.0, 202);
    eventually("the gateway list reports the airtime used", TEST_TIMEOUT, async || {
        node.admin_get("gateways").await["gateways"][0]["airtime_seconds"].as_u64() >= Some(1)
    })
    .await;

    // A lower quota applies immediately, even to accounts that already have the plan.
    let stricter = node_with_quota(1);
    alice.user.addr = stricter.client_addr;
    let (status, problem) = alice.send_text(to, "hello again").await;
    assert_eq!((status, problem["code"].as_str()), (402, Some("quota_exceeded")), "{problem}");
}
