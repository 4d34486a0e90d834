//! A Pong is not final for the first messages of a connection.

use std::time::Duration;

use heliograph_contracts::ApiKey;
use heliograph_websocket::codec::Opcode;
use serde_json::Value;

use super::{
    socket::message,
    support::{
        Rig, config,
        http::{get, post},
        ws::{Bare, Got},
    },
};

async fn send_to_bob(rig: &Rig, id: &str) {
    let request = post("/api/v1/messages/send", &message("bob", id));
    assert_eq!(request.key(&rig.relay.device("alice")).send(rig.address).await.status, 202);
}

/// Reads one message and returns the nonce of the Ping that follows it.
async fn read(socket: &mut Bare, id: &str) -> Vec<u8> {
    assert!(matches!(socket.next().await, Got::Json(frame) if frame["message_id"] == id));
    let Got::Ping(nonce) = socket.next().await else { panic!("no Ping after message {id}") };
    nonce
}

async fn received(rig: &Rig, key: &ApiKey) -> Vec<Value> {
    let response = get("/api/v1/messages/receive/bob").key(key).send(rig.address).await.json();
    response.as_array().unwrap().iter().map(|message| message["message_id"].clone()).collect()
}

#[tokio::test]
async fn pong_is_final_only_for_messages_accepted_after_the_grace_period() {
    const GRACE: Duration = Duration::from_millis(100);
    let mut config = config();
    config.mosa.socket.pong_grace = GRACE;
    let rig = Rig::with(config);
    let key = rig.relay.device("bob");
    send_to_bob(&rig, "backlog").await;
    let mut socket = Bare::open(rig.address, &key).await;
    read(&mut socket, "backlog").await;
    tokio::time::sleep(2 * GRACE).await;
    send_to_bob(&rig, "late").await;
    // One Pong, sent after the grace period, covers both messages.
    let nonce = read(&mut socket, "late").await;
    socket.send(Opcode::Pong, &nonce).await;
    rig.relay.until(|relay| relay.pending("bob") == 0).await;
    assert_eq!(received(&rig, &key).await, ["backlog"]);
}

#[tokio::test]
async fn message_that_arrives_during_the_grace_period_is_retained() {
    let mut config = config();
    assert_eq!(config.mosa.socket.pong_grace, Duration::from_secs(10));
    config.mosa.socket.pong_grace = Duration::from_secs(3600);
    let rig = Rig::with(config);
    let key = rig.relay.device("bob");
    let mut socket = Bare::open(rig.address, &key).await;
    send_to_bob(&rig, "early").await;
    let nonce = read(&mut socket, "early").await;
    socket.send(Opcode::Pong, &nonce).await;
    rig.relay.until(|relay| relay.retained("bob") == 1).await;
    assert_eq!(received(&rig, &key).await, ["early"]);
}

#[tokio::test]
async fn backlog_written_after_the_grace_period_is_retained() {
    let mut config = config();
    config.mosa.socket.pong_grace = Duration::ZERO;
    let rig = Rig::with(config);
    let key = rig.relay.device("bob");
    send_to_bob(&rig, "backlog").await;
    // Acceptance times have a resolution of 1 ms.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let mut socket = Bare::open(rig.address, &key).await;
    let nonce = read(&mut socket, "backlog").await;
    socket.send(Opcode::Pong, &nonce).await;
    rig.relay.until(|relay| relay.pending("bob") == 0).await;
    assert_eq!(received(&rig, &key).await, ["backlog"]);
}
