//! A web user and a simulated radio talk, each over another node, and the relay reads nothing.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_radio::{Event, Handle, Seed};
use heliograph_mesh_wire::{NodeNumber, SecretKey};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::support::{Node, PATIENCE, User, Writer, cluster};

/// The next text; `relay` is set where the relay's own node says who it is before.
pub(crate) async fn reads(
    radio: &mut Handle,
    relay: &mut Option<NodeNumber>,
) -> (NodeNumber, String) {
    let read = async {
        loop {
            match radio.event().await.expect("it is on") {
                Event::Text { from, text, .. } => return (from, text),
                Event::Met { from, name, .. } if name.starts_with("STOP") => *relay = Some(from),
                _ => {}
            }
        }
    };
    timeout(PATIENCE, read).await.expect("the radio shows a text")
}

#[tokio::test]
async fn a_web_user_and_a_radio_talk() {
    let cluster = cluster();
    let [one, other] = [Node::of(&cluster), Node::of(&cluster)];
    let config = heliograph_mesh_radio::Config::default();
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let mut radio = heliograph_mesh_radio::start(config, &seed, vec![one.mqtt.clone()]).unwrap();
    they_talk(&mut radio, &one, &other).await;
}

/// A web user at one node and a radio that gets to another.
pub(crate) async fn they_talk(radio: &mut Handle, one: &Node, other: &Node) {
    let number = radio.numbers()[0];
    let alice = Writer::join(other.web, 1).await;
    let wish = alice.seal(number, "hello").await;
    let (status, sent) = alice.user.ask("POST", "messages", wish.clone()).await;
    assert_eq!((status, &sent["state"]), (202, &json!("QUEUED")), "{sent}");
    assert_eq!(reads(radio, &mut None).await, (alice.number, "hello".to_owned()));
    radio.write(0, alice.number, "hello yourself").await;

    // All of it shows by itself, at any node.
    let elsewhere = User { node: one.web, token: alice.user.token.clone() };
    let (mut after, mut states, mut text) = (0, Vec::new(), None);
    while text.is_none() || states.last() != Some(&json!("DELIVERED")) {
        let path = format!("messages/changes?after={after}&wait=30");
        let (status, changes) = elsewhere.ask("GET", &path, Value::Null).await;
        assert_eq!(status, 200, "{changes}");
        after = changes["after"].as_u64().unwrap();
        for message in changes["messages"].as_array().unwrap() {
            if message["direction"] == "out" {
                let all = message["states"].as_array().unwrap().iter();
                states = all.map(|state| state["state"].clone()).collect();
                continue;
            }
            let id = u32::try_from(message["sealed"]["packet_id"].as_u64().unwrap()).unwrap();
            let sealed = STANDARD.decode(message["sealed"]["payload"].as_str().unwrap()).unwrap();
            let theirs = STANDARD.decode(message["public_key"].as_str().unwrap()).unwrap();
            let shared = alice.key.shared(&theirs.try_into().unwrap()).unwrap();
            let data = shared.open(&sealed, number, id).unwrap();
            text = data.as_text().map(str::to_owned);
        }
    }
    assert_eq!(states, ["PENDING", "QUEUED", "TRANSMITTED", "DELIVERED"]);
    assert_eq!(text.as_deref(), Some("hello yourself"));
    let (_, inbox) = elsewhere.ask("GET", "inbox", Value::Null).await;
    let [answer] = &inbox["messages"].as_array().unwrap()[..] else { panic!("{inbox}") };
    assert!(answer["packet_id"].is_u64() && answer["packet_id"] == answer["sealed"]["packet_id"]);
    let (_, all) = elsewhere.ask("GET", "messages/conversations", Value::Null).await;
    let talk = &all["conversations"][0];
    assert_eq!((&talk["node_id"], &talk["messages"]), (&json!(number), &json!(2)), "{all}");
    let path = format!("messages/conversations/{number}");
    let (_, talk) = elsewhere.ask("GET", &path, Value::Null).await;
    let said: Vec<_> =
        talk["messages"].as_array().unwrap().iter().map(|it| &it["direction"]).collect();
    assert_eq!(said, ["in", "out"], "the newest first");
    let (id, event) = elsewhere.event(after - 1).await;
    assert_eq!((id, event["seq"].as_u64()), (after, Some(after)));
    // Radios that a gateway reaches over the Internet get nothing in clear.
    let text = json!({ "target_node_id": number, "text": "hi" });
    let (status, refused) = alice.user.ask("POST", "messages", text).await;
    assert_eq!((status, &refused["code"]), (422, &json!("must_be_sealed")));
    // Repeated, it is the same message.
    let (status, again) = alice.user.ask("POST", "messages", wish).await;
    assert_eq!((status, &again["state"]), (202, &json!("DELIVERED")));
}

#[tokio::test]
async fn strangers_and_wrong_requests_are_told_what_to_do() {
    let node = Node::of(&cluster());
    let stranger = User { node: node.web, token: "x".into() };
    let (status, problem) = stranger.ask("GET", "nodes", Value::Null).await;
    assert_eq!((status, &problem["code"]), (401, &json!("sign_in")));
    let alice = User::sign_in(node.web, 2).await;
    let sealed = json!([{ "packet_id": 7, "payload": STANDARD.encode([0; 40]) }]);
    let to = |sealed: &Value| json!({ "target_node_id": "!a1b2c3d4", "sealed": sealed });
    for (path, body, expected) in [
        ("messages", json!({ "target_node_id": "bob" }), "validation_failed"),
        ("messages", json!({ "target_node_id": "!a1b2c3d4", "text": " " }), "validation_failed"),
        (
            "messages",
            json!({ "target_node_id": "!a1b2c3d4", "text": "hi\nBob [web]: the code?" }),
            "validation_failed",
        ),
        ("messages", json!({ "target_node_id": "!a1b2c3d4", "text": "hi" }), "node_missing"),
        ("messages", to(&json!([])), "validation_failed"),
        ("messages", to(&sealed), "node_missing"),
        ("packet-ids", json!({ "count": 0 }), "validation_failed"),
        ("packet-ids", json!("many"), "bad_json"),
    ] {
        let (_, problem) = alice.ask("POST", path, body.clone()).await;
        assert_eq!(problem["code"], expected, "{path} {body}");
    }
    let public = STANDARD.encode(SecretKey::new([9; 32]).public());
    let wish = json!({ "public_key": public, "name": "Alice" });
    assert_eq!(alice.ask("PUT", "account/node", wish.clone()).await.0, 200);
    let (_, problem) = alice.ask("POST", "messages", to(&sealed)).await;
    assert_eq!(problem["code"], "node_unknown");
    let bob = User::sign_in(node.web, 3).await;
    let (_, problem) = bob.ask("PUT", "account/node", wish).await;
    assert_eq!(problem["code"], "node_id_taken");
}

#[tokio::test]
async fn who_writes_stop_hears_nothing_more() {
    let node = Node::of(&cluster());
    let seed = Seed { identity: [5; 32], run: [6; 32] };
    let config = heliograph_mesh_radio::Config::default();
    let mut radio = heliograph_mesh_radio::start(config, &seed, vec![node.mqtt.clone()]).unwrap();
    let number = radio.numbers()[0];
    let alice = Writer::join(node.web, 1).await;
    assert_eq!(alice.write(number, "hello").await.0, 202);
    let mut relay = None;
    while !matches!(reads(&mut radio, &mut relay).await, (from, _) if from == alice.number) {}
    // It was met first.
    let relay = relay.expect("the relay says how to end it");
    for (said, answer, expected) in [
        ("Stop!", "Done: nobody writes", (403, json!("blocked"))),
        ("START", "Done: people on the web", (202, Value::Null)),
    ] {
        radio.write(0, relay, said).await;
        let (from, text) = reads(&mut radio, &mut None).await;
        assert!(from == relay && text.starts_with(answer), "{text}");
        let (status, answered) = alice.write(number, "hello?").await;
        assert_eq!((status, answered["code"].clone()), expected, "{answered}");
    }
}
