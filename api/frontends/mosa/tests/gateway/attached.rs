//! Tests for devices that are attached to one shared WebSocket connection.

use std::time::Duration;

use heliograph_client::{Client, ClientConfig, DeviceEncryptionKey, DeviceKey};
use heliograph_cluster_api::{ApiKey, Auth as _, Env, RevokeScope, model::DeviceId};
use heliograph_mosa_wire::delegation::Delegation;
use heliograph_testkit::eventually;
use heliograph_websocket::codec::Opcode;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{
    files::{CHUNK, chunk, download, receive_messages},
    socket::message,
    support::{
        TEST_TIMEOUT, TestServer,
        http::{get, post, request},
        start_server,
        ws::{RawWsClient, WsClient},
    },
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn id(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn device_key() -> DeviceKey {
    DeviceKey::from_secret(&[1; 32])
}

/// Returns a token with which the device `gateway` can attach `device`.
pub(super) async fn token(server: &TestServer, device: &str) -> Value {
    token_for(server, device, "gateway").await
}

/// Reserves `device` for [`device_key`], and returns a token for 10 years.
pub(super) async fn token_for(server: &TestServer, device: &str, gateway: &str) -> Value {
    let deadline = Instant::now() + Duration::from_secs(5);
    let _ = server.relay.reserve_device(&id(device), device_key().public_key(), deadline).await;
    // A token must be issued after the device's last revocation, which may be in this millisecond.
    let issued_ms = Env::system().clock.wall_ms() + 1;
    sign(&device_key(), ["localhost", device, gateway], issued_ms, issued_ms + 3650 * DAY_MS)
}

fn sign(
    key: &DeviceKey,
    [relay, device, gateway]: [&str; 3],
    issued_ms: u64,
    expires_ms: u64,
) -> Value {
    let delegation = Delegation { device: id(device), issued_ms, expires_ms };
    let signature = key.sign(delegation.text(relay, &id(gateway)).as_bytes());
    delegation.to_token(&key.public_key(), &signature).into()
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
    let (gateway, anna) = (token(&server, "gateway").await, token(&server, "anna").await);
    let mut uplink = open_uplink(&server, &[]).await;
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

/// A revocation reaches a device through its subscription. A gateway that could postpone the
/// subscription could use a verified token after its revocation.
#[tokio::test]
async fn gateway_that_stops_reading_cannot_postpone_an_attach() {
    let server = start_server();
    let mut uplink = RawWsClient::open(server.address, &server.relay.device("gateway")).await;
    let frame = json!({"type": "attach", "token": token(&server, "anna").await});
    let guard = server.relay.verify_gate.write().await;
    uplink.send(Opcode::Text, frame.to_string().as_bytes()).await;
    // The server stops reading when the unread Pongs have filled its send buffer.
    let stall = Duration::from_millis(500);
    while timeout(stall, uplink.send(Opcode::Ping, &[0; 125])).await.is_ok() {}
    assert!(server.relay.sessions("anna").is_empty());
    drop(guard);
    let attached = server.relay.wait_until(|relay| !relay.sessions("anna").is_empty());
    timeout(TEST_TIMEOUT, attached).await.expect("the attach should finish");
}

#[tokio::test]
async fn gateway_cannot_use_up_the_rate_limit_of_its_revocation() {
    let server = start_server();
    let mut uplink = open_uplink(&server, &["anna"]).await;
    server.relay.update_settings(|settings| settings.requests_per_second = 1);
    for number in 0.. {
        uplink.send(&with_sender("anna", message("carla", &format!("m{number}")))).await;
        if uplink.next_json().await["code"] == "rate_limited" {
            break;
        }
    }
    let revoke = request("DELETE", "/api/v1/auth/delegations");
    revoke.bearer(&server.relay.device("anna")).send(server.address).await.expect_status(200);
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
    let mut uplink = open_uplink(&server, &["ben"]).await;
    token(&server, "anna").await;
    let anna = server.relay.device("anna");
    for is_revoked in [true, false] {
        let now_ms = Env::system().clock.wall_ms() + u64::from(!is_revoked);
        let token = sign(&device_key(), ["localhost", "anna", "gateway"], now_ms, now_ms + 29_000);
        uplink.send(&json!({"type": "attach", "token": token})).await;
        assert_eq!(uplink.next_json().await["type"], "attached");
        if is_revoked {
            let revoke = request("DELETE", "/api/v1/auth/delegations").bearer(&anna);
            assert_eq!(revoke.send(server.address).await.status, 200);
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
async fn token_is_valid_only_for_its_key_relay_gateway_and_time() {
    let server = start_server();
    let mut uplink = open_uplink(&server, &["anna", "ben"]).await;
    let (key, now) = (device_key(), Env::system().clock.wall_ms());
    let (names, end) = (["localhost", "anna", "gateway"], now + DAY_MS);
    let valid = sign(&key, names, now, end);
    let edit = |from: &str, to: &str| json!(valid.as_str().unwrap().replace(from, to));
    for (token, reason) in [
        (sign(&DeviceKey::generate(), names, now, end), "not the device's key"),
        (sign(&key, ["relay.example.org", "anna", "gateway"], now, end), "not signed for"),
        (sign(&key, ["localhost", "anna", "mallory"], now, end), "not signed for"),
        (sign(&key, names, now - 9, now - 1), "expired"),
        (sign(&key, names, now + DAY_MS / 24, end), "clock"),
        (sign(&key, names, now - DAY_MS, end), "revoked"),
        (edit(".anna", ".ben"), "not signed for"),
        (edit(&end.to_string(), &u64::MAX.to_string()), "not signed for"),
        (edit(&now.to_string(), &(now + 1).to_string()), "not signed for"),
    ] {
        uplink.send(&json!({"type": "attach", "token": token})).await;
        let error = uplink.next_json().await;
        assert!(error["code"] == "token_invalid" && error.to_string().contains(reason), "{error}");
    }
    // Even the latest revocation that a thief can request ends within minutes.
    let revoke = request("DELETE", &format!("/api/v1/auth/delegations?until={}", u128::MAX));
    revoke.bearer(&server.relay.device("anna")).send(server.address).await.expect_status(200);
    let later = now + 6 * 60_000;
    let deadline = Instant::now() + Duration::from_secs(5);
    let result =
        server.relay.authenticate_delegation(&id("anna"), key.public_key(), later, deadline);
    result.await.unwrap();
}

#[tokio::test]
async fn client_signs_tokens_offline_with_either_key_and_revokes_them() {
    let server = start_server();
    let mut uplink = open_uplink(&server, &[]).await;
    let client = Client::new(&format!("http://{}", server.address), &ClientConfig::default());
    let (client, key) = (client.unwrap(), DeviceKey::generate());
    let (gateway, x25519) = (id("gateway"), DeviceEncryptionKey::new(id("ben"), &key));
    let api_keys = [
        client.register(&id("anna"), &key).await.unwrap(),
        client.register_with_encryption_key(&x25519).await.unwrap(),
    ];
    let tokens = [
        client.sign_delegation((&id("anna"), &key), &gateway, Duration::MAX),
        client.sign_delegation_with_encryption_key(&x25519, &gateway, Duration::from_secs(60)),
    ];
    for (api_key, token) in api_keys.into_iter().zip(tokens) {
        let frame = json!({"type": "attach", "token": token});
        uplink.send(&frame).await;
        assert_eq!(uplink.next_json().await["type"], "attached");
        client.with_key(api_key).revoke_delegations().await.unwrap();
        assert_eq!(uplink.next_json().await["type"], "detached");
        uplink.send(&frame).await;
        assert_eq!(uplink.next_json().await["code"], "token_invalid");
    }
}

#[tokio::test]
async fn message_of_attached_device_does_not_address_its_upload() {
    let server = start_server();
    let mut uplink = open_uplink(&server, &["anna"]).await;
    let [anna, bob, eve] = ["anna", "bob", "eve"].map(|name| server.relay.device(name));
    let upload = post(CHUNK, &chunk(0, 1, b"private")).bearer(&anna).send(server.address).await;
    assert_eq!(upload.status, 200, "{upload:?}");
    uplink.send(&with_sender("anna", message("eve", "video"))).await;
    assert_eq!(uplink.next_json().await["type"], "accepted");
    // Messages are matched in order, so the first one has had its effect once Bob has the file.
    let own = json!({ "recipient_id": "bob", "message_id": "video", "content": "aGk=" });
    post("/api/v1/messages/send", &own).bearer(&anna).send(server.address).await;
    eventually("the file is announced", TEST_TIMEOUT, async || {
        receive_messages(&server, &bob).await.len() == 2
    })
    .await;
    let url = receive_messages(&server, &bob).await[1]["url"].clone();
    assert_eq!(download(&server, &eve, url.as_str().unwrap(), "").await.status, 404);
}
