//! Tests for API clients: plan checks, idempotent retries and message deletion.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::{MeshConfig, Plan};
use serde_json::{Value, json};

use crate::support::{MeshTestNode, TestSender, fake_cluster, free_addr};

const RADIO: &str = "!a1b2c3d4";

fn plan(name: &str, messages: u32, api: bool) -> Plan {
    Plan { name: name.into(), messages: Some(messages), api, ..Plan::default() }
}

/// Returns a request to send a message to an unknown radio.
fn message(packet: u32) -> Value {
    let payload = STANDARD.encode([7; 40]);
    json!({ "target_node_id": RADIO, "sealed": [{ "packet_id": packet, "payload": payload }] })
}

#[tokio::test]
async fn bulk_and_webhooks_require_api_plan() {
    let plans = vec![plan("wanderer", 9, false), plan("sanctuary", 9, true)];
    let node = MeshTestNode::start_with(
        &fake_cluster(),
        MeshConfig { plans, ..MeshConfig::new(free_addr()) },
    );
    let TestSender { user: alice, number, .. } = TestSender::register(node.client_addr, 1).await;
    let requests = [
        ("messages/bulk", json!({ "messages": [message(1), message(2)] }), 202),
        ("webhooks", json!({ "url": "https://program.invalid/" }), 201),
    ];
    for (path, request, _) in requests.clone() {
        let (status, problem) = alice.request("POST", path, request).await;
        assert_eq!((status, &problem["code"]), (403, &json!("api_plan_required")), "{path}");
    }
    let (_, subscription) = alice.request("GET", "billing/subscription", Value::Null).await;
    assert_eq!(subscription["messages_left"], 9, "rejected requests should not use quota");
    let grant = json!({ "account": number, "plan": "sanctuary" });
    assert_eq!(node.admin_post("grants", grant).await.0, 200);
    for (path, request, status) in requests {
        assert_eq!(alice.request("POST", path, request).await.0, status, "{path}");
    }
}

#[tokio::test]
async fn retried_request_is_applied_once() {
    let plans = vec![plan("free", 0, false), plan("sanctuary", 9, true)];
    let node = MeshTestNode::start_with(
        &fake_cluster(),
        MeshConfig { plans, ..MeshConfig::new(free_addr()) },
    );
    let TestSender { user: alice, number, .. } = TestSender::register(node.client_addr, 1).await;
    let send = async |packet, key| {
        let (status, response) =
            alice.request_with_key("POST", "messages", message(packet), key).await;
        (status, response["code"].as_str().unwrap_or_default().to_owned())
    };
    let rejection = |status, code: &str| (status, code.to_owned());
    assert_eq!(send(1, "a").await, rejection(402, "plan_required"));
    let grant = json!({ "account": number, "plan": "sanctuary" });
    assert_eq!(node.admin_post("grants", grant).await.0, 200);
    assert_eq!(
        send(1, "a").await,
        rejection(402, "plan_required"),
        "a retry should return the original response"
    );
    for _ in 0..2 {
        assert_eq!(send(2, "b").await, rejection(404, "node_unknown"));
    }
    assert_eq!(send(3, "b").await, rejection(409, "message_id_in_use"));

    let batch = json!({ "messages": [message(4), message(5)] });
    let send_batch =
        async || alice.request_with_key("POST", "messages/bulk", batch.clone(), "b").await;
    let (status, sent) = send_batch().await;
    assert_eq!((status, sent["messages"].as_array().map(Vec::len)), (202, Some(2)), "{sent}");
    assert_eq!(send_batch().await, (status, sent.clone()));
    let message_count = async || {
        let (_, message_count) = alice.request("GET", "messages/conversations", Value::Null).await;
        message_count["conversations"][0]["messages"].as_u64()
    };
    assert_eq!(message_count().await, Some(3));

    let path = format!("messages/{}", sent["messages"][0]["message_id"].as_str().unwrap());
    assert_eq!(alice.request("DELETE", &path, Value::Null).await.0, 200);
    assert_eq!(alice.request("DELETE", &path, Value::Null).await.0, 404);
    assert_eq!(message_count().await, Some(2));
    let path = format!("messages/conversations/{RADIO}");
    assert_eq!(alice.request("DELETE", &path, Value::Null).await.0, 200);
    assert_eq!(message_count().await, None);
}
