//! Tests for devices that are attached to one shared WebSocket connection.

use heliograph_cluster_api::{Auth as _, RevokeScope};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    socket::message,
    support::{TestServer, ws::WsClient},
};

/// Opens a WebSocket as the device `gateway` and attaches `devices` to it.
async fn open_uplink(server: &TestServer, devices: &[&str]) -> WsClient {
    let mut ws = WsClient::open(server.address, &server.relay.device("gateway")).await;
    for device in devices {
        attach(&mut ws, server, device).await;
    }
    ws
}

async fn attach(ws: &mut WsClient, server: &TestServer, device: &str) {
    ws.send(&json!({"type": "attach", "token": server.relay.device(device).expose()})).await;
    assert_eq!(ws.next_json().await, json!({"type": "attached", "device_id": device}));
}

fn with_sender(sender: &str, mut frame: Value) -> Value {
    frame["sender_id"] = json!(sender);
    frame
}

#[tokio::test]
async fn attached_devices_send_and_receive_over_one_connection() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &["anna", "ben"]).await;
    let mut carla = WsClient::open(server.address, &server.relay.device("carla")).await;
    carla.send(&message("anna", "m1")).await;
    let frame = uplink.next_json().await;
    assert_eq!((&frame["recipient_id"], &frame["sender_id"]), (&json!("anna"), &json!("carla")));
    assert_eq!(
        server.relay.pending("anna"),
        1,
        "the message should stay pending until the attached device acknowledges it"
    );
    uplink.send(&with_sender("anna", json!({"type": "ack", "message_ids": ["m1"]}))).await;
    server.relay.wait_until(|relay| relay.pending("anna") == 0).await;

    uplink.send(&with_sender("ben", message("carla", "m2"))).await;
    let accepted = uplink.next_json().await;
    assert_eq!((&accepted["type"], &accepted["device_id"]), (&json!("accepted"), &json!("ben")));
    assert_eq!(carla.next_json().await["type"], "accepted");
    assert_eq!(carla.next_json().await["sender_id"], "ben");
    // A frame without `sender_id` is sent in the name of the device that opened the shared
    // connection.
    uplink.send(&message("carla", "m3")).await;
    assert!(uplink.next_json().await.get("device_id").is_none());
    assert_eq!(carla.next_json().await["sender_id"], "gateway");
    // A device attached to a shared connection can also send and receive call signaling frames.
    uplink
        .send(&with_sender("ben", json!({"type": "video_signal", "recipient_id": "carla"})))
        .await;
    assert_eq!(carla.next_json().await["sender_id"], "ben");
    carla.send(&json!({"type": "video_signal", "recipient_id": "ben"})).await;
    assert_eq!(uplink.next_json().await["recipient_id"], "ben");
}

#[tokio::test]
async fn frame_from_unattached_device_is_rejected() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &["anna"]).await;
    for kind in ["message", "video_signal", "ack"] {
        let mut frame = with_sender("carla", message("anna", "m1"));
        frame["type"] = json!(kind);
        uplink.send(&frame).await;
        let error = uplink.next_json().await;
        assert_eq!(
            (&error["code"], &error["device_id"]),
            (&json!("not_attached"), &json!("carla"))
        );
    }
    uplink.send(&json!({"type": "detach", "device_id": "anna"})).await;
    assert_eq!(uplink.next_json().await, json!({"type": "detached", "device_id": "anna"}));
    uplink.send(&with_sender("anna", message("anna", "m2"))).await;
    assert_eq!(uplink.next_json().await["code"], "not_attached");
    assert_eq!(server.relay.pending("anna"), 0);
}

#[tokio::test]
async fn attach_with_invalid_key_is_rejected() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &[]).await;
    let (gateway_key, anna) = (server.relay.device("gateway"), server.relay.device("anna"));
    for (frame, code) in [
        (json!({"token": "hg1_none", "device_id": "anna"}), "token_invalid"),
        (json!({"device_id": "anna"}), "validation_failed"),
        (json!({"token": anna.expose(), "device_id": "ben"}), "forbidden"),
        (json!({"token": gateway_key.expose()}), "already_authenticated"),
    ] {
        let mut frame = frame;
        frame["type"] = json!("attach");
        uplink.send(&frame).await;
        let error = uplink.next_json().await;
        assert_eq!((&error["type"], &error["code"]), (&json!("error"), &json!(code)));
        // Check the `device_id` field of the error. It must equal the `device_id` of the `attach`
        // frame. If the frame has no `device_id` but has a valid API key, the error must name the
        // key's owner.
        let key_owner =
            if code == "already_authenticated" { "gateway".into() } else { Value::Null };
        assert_eq!(error["device_id"], *frame.get("device_id").unwrap_or(&key_owner));
    }
    // anna is not attached to the connection, because all attempts above failed. The server must
    // reject a frame that names her as the sender. It must not send the message as the device that
    // opened the connection.
    uplink.send(&with_sender("anna", message("gateway", "m1"))).await;
    assert_eq!(uplink.next_json().await["code"], "not_attached");
}

#[tokio::test]
async fn revoked_key_detaches_only_its_device() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &["anna", "ben"]).await;
    let anna = server.relay.device("anna");
    let principal = server.relay.authenticate(&anna, Instant::now()).await.unwrap();
    server.relay.revoke_keys(&principal, RevokeScope::AllKeys, Instant::now()).await.unwrap();
    let notice = uplink.next_json().await;
    assert_eq!((&notice["type"], &notice["device_id"]), (&json!("detached"), &json!("anna")));
    assert_eq!(notice["code"], "token_invalid");
    uplink.send(&message("ben", "m1")).await;
    let mut kinds =
        [uplink.next_json().await, uplink.next_json().await].map(|frame| frame["type"].clone());
    kinds.sort_by_key(Value::to_string);
    assert_eq!(kinds, ["accepted", "message"]);
}

/// Messages that do not fit in the connection's send queue are delivered once the queue drains.
#[tokio::test]
async fn full_send_queue_applies_backpressure_without_loss() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &["anna"]).await;
    let large = |id: usize| {
        let mut frame = message("anna", &format!("m{id}"));
        frame["content"] = json!("A".repeat(64 * 1024));
        frame
    };
    let mut carla = WsClient::open(server.address, &server.relay.device("carla")).await;
    let mut sent = 0;
    // Send large messages to anna without reading from her connection, until the server's send
    // queue is full.
    while server.relay.sessions("anna")[0].deferred.lock().is_empty() {
        carla.send(&large(sent)).await;
        assert_eq!(carla.next_json().await["type"], "accepted");
        sent += 1;
    }
    for id in 0..sent {
        assert_eq!(uplink.next_json().await["message_id"], format!("m{id}"));
    }
}

/// A backlog for one attached device delays the other devices by at most one message.
#[tokio::test]
async fn attached_devices_are_served_round_robin() {
    let server = TestServer::start();
    let mut uplink = open_uplink(&server, &["anna", "ben"]).await;
    let urgent = |id: usize| {
        let mut frame = message("anna", &format!("m{id}"));
        frame["priority"] = json!("urgent");
        frame["content"] = json!("A".repeat(64 * 1024));
        frame
    };
    let mut carla = WsClient::open(server.address, &server.relay.device("carla")).await;
    for id in 0..150 {
        carla.send(&urgent(id)).await;
        carla.next_json().await;
    }
    carla.send(&message("ben", "to ben")).await;
    carla.next_json().await;
    let mut preceding = 0;
    while uplink.next_json().await["recipient_id"] != "ben" {
        preceding += 1;
    }
    assert!(preceding < 145, "{preceding} messages for anna arrived before the message for ben");
}

#[tokio::test]
async fn connection_accepts_at_most_1000_attached_devices() {
    let server = TestServer::start();
    let names: Vec<String> = (0..1_000).map(|number| format!("phone-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut uplink = open_uplink(&server, &names).await;
    uplink
        .send(&json!({"type": "attach", "token": server.relay.device("one more").expose()}))
        .await;
    assert_eq!(uplink.next_json().await["code"], "too_many_attached_devices");
    // The connection has the maximum number of devices, but a device that is already attached can
    // attach again.
    attach(&mut uplink, &server, "phone-7").await;
    let mut carla = WsClient::open(server.address, &server.relay.device("carla")).await;
    for name in names.iter().step_by(100) {
        carla.send(&message(name, name)).await;
        assert_eq!(uplink.next_json().await["recipient_id"], *name);
    }
}
