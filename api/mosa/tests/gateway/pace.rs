//! Bytes a second: who is over their rate waits, and loses nothing.

use std::time::Duration;

use tokio::time::Instant;

use serde_json::{Value, json};

use super::support::{
    Rig,
    http::{get, post},
    ws::Ws,
};

/// Bytes a second.
const RATE: u64 = 50_000;
/// Base64 of 15,000 bytes.
const CONTENT: usize = 20_000;

/// A gateway with rates from its first moment on.
fn paced(device_rate: u64, link_rate: u64) -> Rig {
    let rig = Rig::start();
    rig.relay.set_terms(|terms| {
        (terms.device_rate, terms.link_rate) = (device_rate, link_rate);
    });
    rig.beside()
}

fn message(id: &str) -> Value {
    let content = "A".repeat(CONTENT);
    json!({"type": "message", "recipient_id": "bob", "message_id": id, "content": content})
}

/// 100 kB in all take a second longer than the 50 kB that may go at once.
fn took_its_time(since: Instant) {
    let took = since.elapsed();
    assert!((Duration::from_millis(900)..Duration::from_secs(10)).contains(&took), "{took:?}");
}

#[tokio::test]
async fn a_device_that_sends_too_fast_is_slowed_and_all_of_it_is_accepted() {
    for rig in [paced(RATE, 0), paced(0, RATE)] {
        let mut alice = Ws::open(rig.address, &rig.relay.device("alice")).await;
        let since = Instant::now();
        for id in ["1", "2", "3", "4", "5"] {
            alice.send(&message(id)).await;
        }
        for id in ["1", "2", "3", "4", "5"] {
            let answer = alice.json().await;
            assert_eq!((&answer["type"], &answer["message_id"]), (&json!("accepted"), &json!(id)));
        }
        took_its_time(since);
    }
}

#[tokio::test]
async fn a_device_gets_no_more_than_its_rate_and_all_of_it() {
    let rig = paced(RATE, 0);
    let (alice, bob) = (rig.relay.device("alice"), rig.relay.device("bob"));
    rig.relay.set_terms(|terms| terms.device_rate = 1 << 40);
    for id in ["1", "2", "3", "4", "5"] {
        let sent = post("/api/v1/messages/send", &message(id)).key(&alice).send(rig.address).await;
        assert_eq!(sent.status, 202);
    }
    rig.relay.set_terms(|terms| terms.device_rate = RATE);
    let since = Instant::now();
    let received = get("/api/v1/messages/receive/bob").key(&bob).send(rig.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 5);
    took_its_time(since);
    // Over another connection it is the same device.
    let since = Instant::now();
    let mut socket = Ws::open(rig.address, &bob).await;
    for id in ["1", "2", "3", "4", "5"] {
        assert_eq!(socket.json().await["message_id"], id);
    }
    assert!(since.elapsed() > Duration::from_millis(1_500), "{:?}", since.elapsed());
}

#[tokio::test]
async fn a_connection_gets_no_more_than_its_rate() {
    let rig = paced(0, RATE);
    let bob = rig.relay.device("bob");
    for id in ["1", "2", "3", "4", "5"] {
        post("/api/v1/messages/send", &message(id)).key(&bob).send(rig.address).await;
    }
    let since = Instant::now();
    let mut socket = Ws::open(rig.address, &bob).await;
    for id in ["1", "2", "3", "4", "5"] {
        assert_eq!(socket.json().await["message_id"], id);
    }
    took_its_time(since);
}

#[tokio::test]
async fn a_device_sends_a_body_no_faster_than_its_rate() {
    let rig = paced(RATE, 0);
    let alice = rig.relay.device("alice");
    let since = Instant::now();
    for id in ["1", "2", "3", "4", "5"] {
        let sent = post("/api/v1/messages/send", &message(id)).key(&alice).send(rig.address).await;
        assert_eq!(sent.status, 202);
    }
    took_its_time(since);
}

#[tokio::test]
async fn one_device_of_an_uplink_keeps_the_others_from_nothing() {
    let rig = paced(RATE / 5, 0);
    let mut uplink = Ws::open(rig.address, &rig.relay.device("gateway")).await;
    for device in ["anna", "ben"] {
        uplink.send(&json!({"type": "attach", "token": rig.relay.device(device).expose()})).await;
        assert_eq!(uplink.json().await["type"], "attached");
    }
    let of = |sender: &str, mut frame: Value| {
        frame["sender_id"] = json!(sender);
        frame
    };
    for id in ["1", "2", "3"] {
        uplink.send(&of("anna", message(id))).await;
    }
    let short =
        json!({"type": "message", "recipient_id": "bob", "message_id": "4", "content": "aGk="});
    uplink.send(&of("ben", short)).await;
    let mut order = Vec::new();
    for _ in 0..4 {
        let answer = uplink.json().await;
        assert_eq!(answer["type"], "accepted", "{answer}");
        order.push(answer["message_id"].as_str().unwrap().to_owned());
    }
    assert_eq!(order, ["1", "4", "2", "3"], "each in its own order");
}
