//! Tests for devices that are attached to one shared WebSocket connection.

use std::time::Duration;

use heliograph_cluster_api::{ApiKey, Auth as _, RevokeScope};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    socket::message,
    support::{
        TestServer,
        http::{get, post, request},
        start_server,
        ws::WsClient,
    },
};

const DELEGATIONS: &str = "/api/v1/auth/delegations";

/// Returns a new delegation token of `device`.
pub(super) async fn token(server: &TestServer, device: &str) -> Value {
    delegate(server, &server.relay.device(device), 3600).await["token"].take()
}

async fn delegate(server: &TestServer, key: &ApiKey, ttl_seconds: u64) -> Value {
    let body = json!({ "ttl_seconds": ttl_seconds });
    post(DELEGATIONS, &body).bearer(key).send(server.address).await.json()
}

/// Opens a WebSocket as the device `gateway` and attaches `devices` to it.
async fn open_uplink(server: &TestServer, devices: &[&str]) -> WsClient {
    let mut ws = WsClient::open(server.address, &server.relay.device("gateway")).await;
    for device in devices {
        attach(&mut ws, server, device).await;
    }
    ws
}

async fn attach(ws: &mut WsClient, server: &TestServer, device: &str) {
    ws.send(&json!({"type": "attach", "token": token(server, device).await})).await;
    assert_eq!(ws.next_json().await, json!({"type": "attached", "device_id": device}));
}

fn with_sender(sender: &str, mut frame: Value) -> Value {
    frame["sender_id"] = json!(sender);
    frame
}

#[tokio::test]
async fn attached_devices_send_and_receive_over_one_connection() {
    let server = start_server();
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
    let server = start_server();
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
async fn attach_without_valid_delegation_token_is_rejected() {
    let server = start_server();
    let mut uplink = open_uplink(&server, &[]).await;
    let (gateway, anna) = (token(&server, "gateway").await, token(&server, "anna").await);
    for (frame, code) in [
        (json!({"token": "hg1_none", "device_id": "anna"}), "token_invalid"),
        (json!({"token": server.relay.device("anna").expose()}), "token_invalid"),
        (json!({"device_id": "anna"}), "validation_failed"),
        (json!({"token": anna, "device_id": "ben"}), "forbidden"),
        (json!({"token": gateway}), "already_authenticated"),
    ] {
        let mut frame = frame;
        frame["type"] = json!("attach");
        uplink.send(&frame).await;
        let error = uplink.next_json().await;
        assert_eq!((&error["type"], &error["code"]), (&json!("error"), &json!(code)));
        // Check the `device_id` field of the error. It must equal the `device_id` of the `attach`
        // frame. If the frame has no `device_id` but has a valid token, the error must name the
        // token's issuer.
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
    let server = start_server();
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
    let server = start_server();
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
    let server = start_server();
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
#[ignore = "slow"]
async fn connection_accepts_at_most_1000_attached_devices() {
    let server = start_server();
    let names: Vec<String> = (0..1_000).map(|number| format!("phone-{number}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let mut uplink = open_uplink(&server, &names).await;
    uplink.send(&json!({"type": "attach", "token": token(&server, "one more").await})).await;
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

#[tokio::test]
async fn every_route_and_auth_frame_rejects_delegation_token() {
    let server = start_server();
    let token = ApiKey::from_text(token(&server, "anna").await.as_str().unwrap());
    let spec = get("/openapi.json").send(server.address).await.json();
    let mut checked = 0;
    for (path, operations) in spec["paths"].as_object().unwrap() {
        for method in ["GET", "POST", "PUT", "PATCH", "DELETE"] {
            let security = &operations[method.to_lowercase()]["security"];
            if *security != json!([{ "key": [] }]) {
                continue;
            }
            let call = request(method, &path.replace(['{', '}'], "")).bearer(&token);
            let call = call.header("content-type", "application/json").body("{}".to_owned());
            assert_eq!(call.send(server.address).await.problem_code(), "token_invalid", "{path}");
            checked += 1;
        }
    }
    assert!(checked > 20, "{checked}");
    for field in ["token", "ticket"] {
        let mut ws = WsClient::connect(server.address).await;
        ws.send(&json!({"type": "auth", field: token.expose()})).await;
        assert_eq!(ws.next_json().await["type"], "auth_error");
    }
}

#[tokio::test]
async fn expired_or_revoked_token_detaches_only_its_device() {
    let server = start_server();
    let anna = server.relay.device("anna");
    let mut uplink = open_uplink(&server, &["ben"]).await;
    for is_revoked in [true, false] {
        let delegation = delegate(&server, &anna, if is_revoked { 3600 } else { 30 }).await;
        uplink.send(&json!({"type": "attach", "token": delegation["token"]})).await;
        assert_eq!(uplink.next_json().await["type"], "attached");
        if is_revoked {
            let path = format!("{DELEGATIONS}/{}", delegation["delegation_id"].as_str().unwrap());
            assert_eq!(
                request("DELETE", &path).bearer(&anna).send(server.address).await.status,
                200
            );
        } else {
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(30)).await;
            tokio::time::resume();
        }
        let notice = uplink.next_json().await;
        let fields = ["type", "device_id", "code"].map(|name| &notice[name]);
        assert_eq!(fields, ["detached", "anna", "token_invalid"]);
        uplink.send(&with_sender("anna", message("carla", "m1"))).await;
        assert_eq!(uplink.next_json().await["code"], "not_attached");
        uplink.send(&with_sender("ben", message("carla", "m2"))).await;
        assert_eq!(uplink.next_json().await["type"], "accepted");
    }
}

#[tokio::test]
async fn delegation_lasts_at_most_30_days() {
    let server = start_server();
    let anna = server.relay.device("anna");
    assert!(delegate(&server, &anna, 30 * 86_400).await["token"].is_string());
    for ttl_seconds in [0, 30 * 86_400 + 1, u64::MAX] {
        assert_eq!(delegate(&server, &anna, ttl_seconds).await["code"], "validation_failed");
    }
}
