//! Tests for closing a MOSA WebSocket from either side, with each close reason.

use std::time::Duration;

use heliograph_cluster_api::{CloseReason, DeviceAdmin as _, Push, model::DeviceId};
use serde_json::json;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::{Message, protocol::CloseFrame};

use crate::{
    socket::message,
    support::{
        TEST_TIMEOUT, start_server, start_server_with, test_config,
        ws::{WsClient, WsEvent},
    },
};

#[tokio::test]
async fn closing_handshake_echoes_close_code() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("alice")).await;
    let close = CloseFrame { code: 4000.into(), reason: "bye".into() };
    ws.send_raw(Message::Close(Some(close))).await;
    assert_eq!(ws.wait_for_close().await, 4000);
    assert!(matches!(ws.next().await, WsEvent::Eof));
    server.relay.wait_until(|relay| relay.sessions("alice").is_empty()).await;
}

#[tokio::test]
async fn close_reasons_map_to_close_codes() {
    let server = start_server();
    for (reason, code) in [
        (CloseReason::KeyRevoked, 4401),
        (CloseReason::SlowReader, 4408),
        (CloseReason::NodeRestarting, 1012),
        (CloseReason::TryAgainLater, 1013),
    ] {
        let mut ws = WsClient::open(server.address, &server.relay.device("bob")).await;
        server.relay.push("bob", &Push::Close(reason));
        assert_eq!(ws.wait_for_close().await, code);
    }
}

#[tokio::test]
async fn key_revocation_closes_open_connections() {
    let server = start_server();
    let bob = server.relay.device("bob");
    let mut ws = WsClient::open(server.address, &bob).await;
    let revoke = crate::support::http::request("POST", "/api/v1/auth/revoke").bearer(&bob);
    assert_eq!(revoke.send(server.address).await.status, 200);
    assert_eq!(ws.wait_for_close().await, 4401);
}

#[tokio::test]
async fn ban_closes_connection_with_forbidden_code() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    let bob = DeviceId::new("bob").unwrap();
    server.relay.ban_all(std::slice::from_ref(&bob), Instant::now() + TEST_TIMEOUT).await.unwrap();
    assert_eq!(ws.wait_for_close().await, 3003);
}

#[tokio::test]
async fn shutdown_closes_connections_with_restart_code() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    let mut silent = WsClient::connect(server.address).await;
    server.shutdown.cancel();
    assert_eq!(ws.wait_for_close().await, 1012);
    assert_eq!(silent.wait_for_close().await, 1012);
    server.stop().await;
}

#[tokio::test]
async fn peer_that_ignores_pings_is_disconnected() {
    let mut config = test_config();
    config.mosa.socket.websocket.min_ping_interval = Duration::from_millis(100);
    config.mosa.socket.websocket.max_ping_interval = Duration::from_millis(150);
    let server = start_server_with(config);
    let ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    // The test never reads from `ws`, so the client does not answer Pings. Wait until the server
    // has opened bob's session and then closed it.
    server.relay.wait_until(|relay| !relay.sessions("bob").is_empty()).await;
    server.relay.wait_until(|relay| relay.sessions("bob").is_empty()).await;
    drop(ws);
}

#[tokio::test]
async fn slow_reader_is_disconnected_without_message_loss() {
    let mut config = test_config();
    config.mosa.socket.websocket.write_timeout = Duration::from_millis(300);
    config.mosa.socket.websocket.close_timeout = Duration::from_millis(100);
    let server = start_server_with(config);
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let slow = WsClient::open(server.address, &bob).await;
    let mut sender = WsClient::open(server.address, &alice).await;
    for n in 0..200 {
        let mut big = message("bob", &format!("m{n}"));
        big["content"] = json!("A".repeat(80_000));
        sender.send(&big).await;
        assert_eq!(sender.next_json().await["type"], "accepted");
    }
    server.relay.wait_until(|relay| relay.sessions("bob").is_empty()).await;
    assert_eq!(server.relay.pending("bob"), 200);
    drop(slow);
    let mut reconnected = WsClient::open(server.address, &bob).await;
    assert_eq!(reconnected.next_json().await["message_id"], "m0");
}
