//! The runbook for gateways that use too much of the air.

use std::time::Duration;

use heliograph_mesh::{Config, Plan};
use heliograph_mesh_radio::Seed;
use tokio::time::{sleep, timeout};

use crate::support::{Node, PATIENCE, Writer, cluster, free};

#[tokio::test]
async fn a_plan_with_fewer_messages_spares_the_air() {
    let cluster = cluster();
    let allowing = |messages| {
        let plan = Plan { name: "free".into(), messages: Some(messages), ..Plan::default() };
        Node::with(&cluster, Config { plans: vec![plan], ..Config::at(free()) })
    };
    let node = allowing(9);
    let config = heliograph_mesh_radio::Config::default();
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let radio = heliograph_mesh_radio::start(config, &seed, vec![node.mqtt.clone()]).unwrap();
    let (mut alice, to) = (Writer::join(node.web, 1).await, radio.numbers()[0]);
    assert_eq!(alice.write(to, "hello").await.0, 202);
    let look = async {
        while node.oversee("gateways").await["gateways"][0]["airtime_seconds"].as_u64() < Some(1) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(PATIENCE, look).await.expect("the list tells of its time in the air");

    // It holds at once, for those who have the plan already.
    let stricter = allowing(1);
    alice.user.node = stricter.web;
    let (status, problem) = alice.write(to, "hello again").await;
    assert_eq!((status, problem["code"].as_str()), (402, Some("quota_spent")), "{problem}");
}
