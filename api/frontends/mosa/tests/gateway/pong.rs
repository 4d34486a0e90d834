//! Tests that a WebSocket Pong does not acknowledge the first messages of a connection. Those
//! messages must stay available over REST.

use std::time::Duration;

use heliograph_cluster_api::ApiKey;
use heliograph_websocket::codec::Opcode;
use serde_json::Value;

use super::{
    socket::message,
    support::{
        TestServer,
        http::{get, post},
        start_server_with, test_config,
        ws::{RawWsClient, WsEvent},
    },
};

async fn send_to_bob(server: &TestServer, id: &str) {
    let request = post("/api/v1/messages/send", &message("bob", id));
    assert_eq!(
        request.bearer(&server.relay.device("alice")).send(server.address).await.status,
        202
    );
}

/// Reads one message and returns the nonce of the Ping that follows it.
async fn read_message_and_ping(socket: &mut RawWsClient, id: &str) -> Vec<u8> {
    assert!(matches!(socket.next().await, WsEvent::Json(frame) if frame["message_id"] == id));
    let WsEvent::Ping(nonce) = socket.next().await else { panic!("no Ping after message {id}") };
    nonce
}

async fn fetch_message_ids(server: &TestServer, key: &ApiKey) -> Vec<Value> {
    let response =
        get("/api/v1/messages/receive/bob").bearer(key).send(server.address).await.json();
    response.as_array().unwrap().iter().map(|message| message["message_id"].clone()).collect()
}

#[tokio::test]
async fn pong_is_final_only_for_messages_accepted_after_the_grace_period() {
    const GRACE: Duration = Duration::from_millis(100);
    let mut config = test_config();
    config.mosa.socket.pong_grace = GRACE;
    let server = start_server_with(config);
    let key = server.relay.device("bob");
    send_to_bob(&server, "backlog").await;
    let mut socket = RawWsClient::open(server.address, &key).await;
    read_message_and_ping(&mut socket, "backlog").await;
    tokio::time::sleep(2 * GRACE).await;
    send_to_bob(&server, "late").await;
    // The `pong_grace` period has passed. Send one Pong, which confirms both messages. The server
    // must delete only the message "late", because it arrived after that period.
    let nonce = read_message_and_ping(&mut socket, "late").await;
    socket.send(Opcode::Pong, &nonce).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 0).await;
    assert_eq!(fetch_message_ids(&server, &key).await, ["backlog"]);
}

#[tokio::test]
async fn message_that_arrives_during_the_grace_period_is_retained() {
    let mut config = test_config();
    assert_eq!(config.mosa.socket.pong_grace, Duration::from_secs(10));
    config.mosa.socket.pong_grace = Duration::from_secs(3600);
    let server = start_server_with(config);
    let key = server.relay.device("bob");
    let mut socket = RawWsClient::open(server.address, &key).await;
    send_to_bob(&server, "early").await;
    let nonce = read_message_and_ping(&mut socket, "early").await;
    socket.send(Opcode::Pong, &nonce).await;
    server.relay.wait_until(|relay| relay.retained("bob") == 1).await;
    assert_eq!(fetch_message_ids(&server, &key).await, ["early"]);
}

#[tokio::test]
async fn backlog_written_after_the_grace_period_is_retained() {
    let mut config = test_config();
    config.mosa.socket.pong_grace = Duration::ZERO;
    let server = start_server_with(config);
    let key = server.relay.device("bob");
    send_to_bob(&server, "backlog").await;
    // Make sure that the message is older than the connection. The time at which a message was
    // accepted is stored in whole milliseconds.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let mut socket = RawWsClient::open(server.address, &key).await;
    let nonce = read_message_and_ping(&mut socket, "backlog").await;
    socket.send(Opcode::Pong, &nonce).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 0).await;
    assert_eq!(fetch_message_ids(&server, &key).await, ["backlog"]);
}
