//! Tests for bandwidth limits. A client that transfers too many bytes per second is slowed down,
//! but loses no messages.

use std::time::Duration;

use tokio::time::Instant;

use serde_json::{Value, json};

use crate::support::{
    TestServer,
    http::{get, post},
    start_peer, start_server,
    ws::WsClient,
};

/// Bandwidth limit in bytes per second.
const RATE: u64 = 50_000;
/// Length of 15,000 bytes of content in Base64.
const CONTENT_CHARS: usize = 20_000;

/// Starts a server on which the given bandwidth limits apply from startup.
fn start_with_rates(device_rate: u64, link_rate: u64) -> TestServer {
    let server = start_server();
    server.relay.update_settings(|settings| {
        (settings.device_bandwidth, settings.connection_bandwidth) = (device_rate, link_rate);
    });
    start_peer(&server)
}

fn message(id: &str) -> Value {
    let content = "A".repeat(CONTENT_CHARS);
    json!({"type": "message", "recipient_id": "bob", "message_id": id, "content": content})
}

/// Asserts that the transfer was throttled. With a 50 kB burst at 50 kB/s, 100 kB take about 1 s.
fn assert_throttled(start: Instant) {
    let elapsed = start.elapsed();
    assert!(
        (Duration::from_millis(900)..Duration::from_secs(10)).contains(&elapsed),
        "{elapsed:?}"
    );
}

#[tokio::test]
async fn fast_websocket_sender_is_throttled_without_loss() {
    for server in [start_with_rates(RATE, 0), start_with_rates(0, RATE)] {
        let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
        let start = Instant::now();
        for id in ["1", "2", "3", "4", "5"] {
            alice.send(&message(id)).await;
        }
        for id in ["1", "2", "3", "4", "5"] {
            let response = alice.next_json().await;
            assert_eq!(
                (&response["type"], &response["message_id"]),
                (&json!("accepted"), &json!(id))
            );
        }
        assert_throttled(start);
    }
}

#[tokio::test]
async fn device_rate_limits_delivery_across_connections() {
    let server = start_with_rates(RATE, 0);
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    server.relay.update_settings(|settings| settings.device_bandwidth = 1 << 40);
    for id in ["1", "2", "3", "4", "5"] {
        let sent =
            post("/api/v1/messages/send", &message(id)).bearer(&alice).send(server.address).await;
        assert_eq!(sent.status, 202);
    }
    server.relay.update_settings(|settings| settings.device_bandwidth = RATE);
    let start = Instant::now();
    let received = get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await;
    assert_eq!(received.json().as_array().unwrap().len(), 5);
    assert_throttled(start);
    // All connections of a device share its bandwidth limit, so the REST request above also slows
    // down this WebSocket.
    let start = Instant::now();
    let mut socket = WsClient::open(server.address, &bob).await;
    for id in ["1", "2", "3", "4", "5"] {
        assert_eq!(socket.next_json().await["message_id"], id);
    }
    assert!(start.elapsed() > Duration::from_millis(1_500), "{:?}", start.elapsed());
}

#[tokio::test]
async fn link_rate_limits_websocket_delivery() {
    let server = start_with_rates(0, RATE);
    let bob = server.relay.device("bob");
    for id in ["1", "2", "3", "4", "5"] {
        post("/api/v1/messages/send", &message(id)).bearer(&bob).send(server.address).await;
    }
    let start = Instant::now();
    let mut socket = WsClient::open(server.address, &bob).await;
    for id in ["1", "2", "3", "4", "5"] {
        assert_eq!(socket.next_json().await["message_id"], id);
    }
    assert_throttled(start);
}

#[tokio::test]
async fn device_rate_limits_request_bodies() {
    let server = start_with_rates(RATE, 0);
    let alice = server.relay.device("alice");
    let start = Instant::now();
    for id in ["1", "2", "3", "4", "5"] {
        let sent =
            post("/api/v1/messages/send", &message(id)).bearer(&alice).send(server.address).await;
        assert_eq!(sent.status, 202);
    }
    assert_throttled(start);
}

#[tokio::test]
async fn throttled_attached_device_does_not_block_others() {
    let server = start_with_rates(RATE / 5, 0);
    let mut uplink = WsClient::open(server.address, &server.relay.device("gateway")).await;
    for device in ["anna", "ben"] {
        let token = super::attached::token(&server, device).await;
        uplink.send(&json!({"type": "attach", "token": token})).await;
        assert_eq!(uplink.next_json().await["type"], "attached");
    }
    let with_sender = |sender: &str, mut frame: Value| {
        frame["sender_id"] = json!(sender);
        frame
    };
    for id in ["1", "2", "3"] {
        uplink.send(&with_sender("anna", message(id))).await;
    }
    let short =
        json!({"type": "message", "recipient_id": "bob", "message_id": "4", "content": "aGk="});
    uplink.send(&with_sender("ben", short)).await;
    let mut order = Vec::new();
    for _ in 0..4 {
        let response = uplink.next_json().await;
        assert_eq!(response["type"], "accepted", "{response}");
        order.push(response["message_id"].as_str().unwrap().to_owned());
    }
    assert_eq!(
        order,
        ["1", "4", "2", "3"],
        "each device's messages should stay in order without blocking the other device"
    );
}
