//! Programs send what they are not sure about once more, and delete what they have read.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::{Config, Plan};
use serde_json::{Value, json};

use crate::support::{Node, Writer, cluster, free};

const RADIO: &str = "!a1b2c3d4";

fn plan(name: &str, messages: u32, api: bool) -> Plan {
    Plan { name: name.into(), messages: Some(messages), api, ..Plan::default() }
}

/// A message to a radio that nobody has heard.
fn message(packet: u32) -> Value {
    let payload = STANDARD.encode([7; 40]);
    json!({ "target_node_id": RADIO, "sealed": [{ "packet_id": packet, "payload": payload }] })
}

#[tokio::test]
async fn bulk_and_webhooks_need_a_plan_for_programs() {
    let plans = vec![plan("wanderer", 9, false), plan("sanctuary", 9, true)];
    let node = Node::with(&cluster(), Config { plans, ..Config::at(free()) });
    let Writer { user: alice, number, .. } = Writer::join(node.web, 1).await;
    let wishes = [
        ("messages/bulk", json!({ "messages": [message(1), message(2)] }), 202),
        ("webhooks", json!({ "url": "https://program.invalid/" }), 201),
    ];
    for (path, wish, _) in wishes.clone() {
        let (status, problem) = alice.ask("POST", path, wish).await;
        assert_eq!((status, &problem["code"]), (403, &json!("api_needed")), "{path}");
    }
    let (_, has) = alice.ask("GET", "billing/subscription", Value::Null).await;
    assert_eq!(has["messages_left"], 9, "it has cost nothing");
    let grant = json!({ "account": number, "plan": "sanctuary" });
    assert_eq!(node.operate("grants", grant).await.0, 200);
    for (path, wish, status) in wishes {
        assert_eq!(alice.ask("POST", path, wish).await.0, status, "{path}");
    }
}

#[tokio::test]
async fn a_request_that_is_repeated_is_done_once() {
    let plans = vec![plan("free", 0, false), plan("sanctuary", 9, true)];
    let node = Node::with(&cluster(), Config { plans, ..Config::at(free()) });
    let Writer { user: alice, number, .. } = Writer::join(node.web, 1).await;
    let send = async |packet, key| {
        let (status, answer) = alice.ask_once("POST", "messages", message(packet), key).await;
        (status, answer["code"].as_str().unwrap_or_default().to_owned())
    };
    let refused = |status, code: &str| (status, code.to_owned());
    assert_eq!(send(1, "a").await, refused(402, "plan_needed"));
    let grant = json!({ "account": number, "plan": "sanctuary" });
    assert_eq!(node.operate("grants", grant).await.0, 200);
    assert_eq!(send(1, "a").await, refused(402, "plan_needed"), "the first answer");
    for _ in 0..2 {
        assert_eq!(send(2, "b").await, refused(404, "node_unknown"));
    }
    assert_eq!(send(3, "b").await, refused(409, "id_used"));

    let many = json!({ "messages": [message(4), message(5)] });
    let ask = async || alice.ask_once("POST", "messages/bulk", many.clone(), "b").await;
    let (status, sent) = ask().await;
    assert_eq!((status, sent["messages"].as_array().map(Vec::len)), (202, Some(2)), "{sent}");
    assert_eq!(ask().await, (status, sent.clone()));
    let talks = async || {
        let (_, talks) = alice.ask("GET", "messages/conversations", Value::Null).await;
        talks["conversations"][0]["messages"].as_u64()
    };
    assert_eq!(talks().await, Some(3));

    let path = format!("messages/{}", sent["messages"][0]["message_id"].as_str().unwrap());
    assert_eq!(alice.ask("DELETE", &path, Value::Null).await.0, 200);
    assert_eq!(alice.ask("DELETE", &path, Value::Null).await.0, 404);
    assert_eq!(talks().await, Some(2));
    let path = format!("messages/conversations/{RADIO}");
    assert_eq!(alice.ask("DELETE", &path, Value::Null).await.0, 200);
    assert_eq!(talks().await, None);
}
