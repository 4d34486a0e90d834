//! Tests for end-to-end encrypted messages between a web user and a simulated radio.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_sim::{RadioSimEvent, RadioSimHandle, Seed};
use heliograph_mesh_wire::{NodeNum, SecretKey};
use serde_json::{Value, json};

use crate::support::{MeshTestNode, TestSender, TestUser, fake_cluster, fast_forward};

/// Returns the next text that the radio receives, with its sender. If the radio first receives the
/// name of the relay's own mesh node, stores that node's number in `service_node`.
pub(crate) async fn next_text(
    radio: &mut RadioSimHandle,
    service_node: &mut Option<NodeNum>,
) -> (NodeNum, String) {
    let read = async {
        loop {
            match radio.next_event().await.expect("the simulated radio should be running") {
                RadioSimEvent::Text { from, text, .. } => return (from, text),
                RadioSimEvent::PeerDiscovered { from, name, .. } if name.starts_with("STOP") => {
                    *service_node = Some(from)
                }
                _ => {}
            }
        }
    };
    fast_forward(read).await.expect("the radio should receive a text")
}

#[tokio::test]
async fn web_user_and_radio_exchange_encrypted_messages() {
    let cluster = fake_cluster();
    let [gateway_node, web_node] = [MeshTestNode::start(&cluster), MeshTestNode::start(&cluster)];
    let config = heliograph_mesh_sim::RadioSimConfig::default();
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let mut radio =
        heliograph_mesh_sim::start(config, &seed, vec![gateway_node.mqtt_url.clone()]).unwrap();
    assert_round_trip(&mut radio, &gateway_node, &web_node).await;
}

/// Asserts that a web user on `web_node` and a radio connected to `gateway_node` can exchange
/// messages.
pub(crate) async fn assert_round_trip(
    radio: &mut RadioSimHandle,
    gateway_node: &MeshTestNode,
    web_node: &MeshTestNode,
) {
    let number = radio.node_numbers()[0];
    let alice = TestSender::register(web_node.client_addr, 1).await;
    let request = alice.encrypt(number, "hello").await;
    let (status, sent) = alice.user.request("POST", "messages", request.clone()).await;
    assert_eq!((status, &sent["state"]), (202, &json!("QUEUED")), "{sent}");
    assert_eq!(next_text(radio, &mut None).await, (alice.number, "hello".to_owned()));
    radio.send_text(0, alice.number, "hello yourself").await;

    // Poll for changes on the gateway's cluster node, which did not receive the send request. It
    // must report the message's delivery states and the radio's reply.
    let other_session =
        TestUser { addr: gateway_node.client_addr, token: alice.user.token.clone() };
    let (mut after, mut states, mut text) = (0, Vec::new(), None);
    while text.is_none() || states.last() != Some(&json!("DELIVERED")) {
        let path = format!("messages/changes?after={after}&wait=30");
        let (status, changes) = other_session.request("GET", &path, Value::Null).await;
        assert_eq!(status, 200, "{changes}");
        after = changes["after"].as_u64().unwrap();
        for message in changes["messages"].as_array().unwrap() {
            if message["direction"] == "out" {
                let all = message["states"].as_array().unwrap().iter();
                states = all.map(|state| state["state"].clone()).collect();
                continue;
            }
            let id = u32::try_from(message["sealed"]["packet_id"].as_u64().unwrap()).unwrap();
            let encrypted =
                STANDARD.decode(message["sealed"]["payload"].as_str().unwrap()).unwrap();
            let radio_key = STANDARD.decode(message["public_key"].as_str().unwrap()).unwrap();
            let shared_key = alice.key.shared_key(&radio_key.try_into().unwrap()).unwrap();
            let data = shared_key.decrypt(&encrypted, number, id).unwrap();
            text = data.as_text().map(str::to_owned);
        }
    }
    assert_eq!(states, ["PENDING", "QUEUED", "TRANSMITTED", "DELIVERED"]);
    assert_eq!(text.as_deref(), Some("hello yourself"));
    let (_, inbox) = other_session.request("GET", "inbox", Value::Null).await;
    let [reply] = &inbox["messages"].as_array().unwrap()[..] else { panic!("{inbox}") };
    assert!(reply["packet_id"].is_u64() && reply["packet_id"] == reply["sealed"]["packet_id"]);
    let (_, all) = other_session.request("GET", "messages/conversations", Value::Null).await;
    let conversation = &all["conversations"][0];
    assert_eq!(
        (&conversation["node_id"], &conversation["messages"]),
        (&json!(number), &json!(2)),
        "{all}"
    );
    let path = format!("messages/conversations/{number}");
    let (_, conversation) = other_session.request("GET", &path, Value::Null).await;
    let directions: Vec<_> = conversation["messages"]
        .as_array()
        .unwrap()
        .iter()
        .map(|message| &message["direction"])
        .collect();
    assert_eq!(directions, ["in", "out"], "the newest message should be first");
    let (id, event) = other_session.next_event(after - 1).await;
    assert_eq!((id, event["seq"].as_u64()), (after, Some(after)));
    // This gateway connects directly over MQTT, without a bridge, so it cannot send plaintext. A
    // plaintext message is therefore rejected.
    let text = json!({ "target_node_id": number, "text": "hi" });
    let (status, problem) = alice.user.request("POST", "messages", text).await;
    assert_eq!((status, &problem["code"]), (422, &json!("must_be_sealed")));
    // Sending the same request again returns the message that was already delivered, and does not
    // create a new one.
    let (status, resent) = alice.user.request("POST", "messages", request).await;
    assert_eq!((status, &resent["state"]), (202, &json!("DELIVERED")));
}

#[tokio::test]
async fn invalid_requests_return_specific_error_codes() {
    let node = MeshTestNode::start(&fake_cluster());
    let unauthenticated = TestUser { addr: node.client_addr, token: "x".into() };
    let (status, problem) = unauthenticated.request("GET", "nodes", Value::Null).await;
    assert_eq!((status, &problem["code"]), (401, &json!("session_invalid")));
    let alice = TestUser::sign_in(node.client_addr, 2).await;
    let encrypted = json!([{ "packet_id": 7, "payload": STANDARD.encode([0; 40]) }]);
    let request_with =
        |encrypted: &Value| json!({ "target_node_id": "!a1b2c3d4", "sealed": encrypted });
    for (path, body, expected) in [
        ("messages", json!({ "target_node_id": "bob" }), "validation_failed"),
        ("messages", json!({ "target_node_id": "!a1b2c3d4", "text": " " }), "validation_failed"),
        (
            "messages",
            json!({ "target_node_id": "!a1b2c3d4", "text": "hi\nBob [web]: the code?" }),
            "validation_failed",
        ),
        ("messages", json!({ "target_node_id": "!a1b2c3d4", "text": "hi" }), "node_missing"),
        ("messages", request_with(&json!([])), "validation_failed"),
        ("messages", request_with(&encrypted), "node_missing"),
        ("packet-ids", json!({ "count": 0 }), "validation_failed"),
        ("packet-ids", json!("many"), "bad_json"),
    ] {
        let (_, problem) = alice.request("POST", path, body.clone()).await;
        assert_eq!(problem["code"], expected, "{path} {body}");
    }
    let public = STANDARD.encode(SecretKey::new([9; 32]).public_key());
    let request = json!({ "public_key": public, "name": "Alice" });
    assert_eq!(alice.request("PUT", "account/node", request.clone()).await.0, 200);
    let (_, problem) = alice.request("POST", "messages", request_with(&encrypted)).await;
    assert_eq!(problem["code"], "node_unknown");
    let bob = TestUser::sign_in(node.client_addr, 3).await;
    let (_, problem) = bob.request("PUT", "account/node", request).await;
    assert_eq!(problem["code"], "node_id_taken");
}

#[tokio::test]
async fn stop_blocks_web_messages_until_start() {
    let node = MeshTestNode::start(&fake_cluster());
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let config = heliograph_mesh_sim::RadioSimConfig::default();
    let mut radio = heliograph_mesh_sim::start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
    let number = radio.node_numbers()[0];
    let alice = TestSender::register(node.client_addr, 1).await;
    assert_eq!(alice.send_text(number, "hello").await.0, 202);
    let mut service_node = None;
    while !matches!(next_text(&mut radio, &mut service_node).await, (from, _) if from == alice.number)
    {
    }
    // The service node announces itself before the radio receives the first text.
    let service_node =
        service_node.expect("the service node should have announced the STOP command");
    for (command, reply, expected) in [
        ("Stop!", "Done: all web users are blocked", (403, json!("blocked"))),
        ("START", "Done: web users can write", (202, Value::Null)),
    ] {
        radio.send_text(0, service_node, command).await;
        let (from, text) = next_text(&mut radio, &mut None).await;
        assert!(from == service_node && text.starts_with(reply), "{text}");
        let (status, response) = alice.send_text(number, "hello?").await;
        assert_eq!((status, response["code"].clone()), expected, "{response}");
    }
}
