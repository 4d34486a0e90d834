//! Tests messaging between devices on different nodes, over every combination of REST and
//! WebSocket.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_chaos_tests::{
    cluster::{ClusterOptions, LocalCluster},
    wire::{
        AckMode, DeliveredMessage, Device, DialOptions, RestClient, ServerFrame, WsClient, register,
    },
};
use heliograph_testkit::eventually;
use hyper::StatusCode;
use serde_json::json;
use tokio::time::timeout;

/// Maximum time for one step on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The protocol that a device uses to send or receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Rest,
    WebSocket,
}

const PROTOCOLS: [Protocol; 2] = [Protocol::Rest, Protocol::WebSocket];

async fn register_device(node: SocketAddr, id: &str) -> Result<Device> {
    let mut rest = RestClient::new(node, None);
    register(&mut rest, id, TIMEOUT).await.with_context(|| format!("failed to register {id}"))
}

/// Sends a message and waits until it is accepted.
async fn send(
    protocol: Protocol,
    node: SocketAddr,
    from: &Device,
    to: &Device,
    message: &str,
) -> Result<()> {
    let mut body = json!({
        "recipient_id": to.id,
        "message_id": message,
        "content": BASE64.encode(message),
        "priority": "normal",
    });
    match protocol {
        Protocol::Rest => {
            let reply =
                from.rest_client(node).post("/api/v1/messages/send", &body, TIMEOUT).await?;
            ensure!(reply.status == StatusCode::ACCEPTED, "{reply:?}");
            ensure!(reply.body["success"] == true, "{reply:?}");
            ensure!(reply.body["status"] == "queued", "{reply:?}");
            ensure!(reply.body["message_id"] == message, "{reply:?}");
        }
        Protocol::WebSocket => {
            let dial = DialOptions::new(node, TIMEOUT);
            let mut socket = WsClient::connect(dial, &from.api_key, AckMode::Explicit).await?;
            body["type"] = json!("message");
            socket.send(&body).await?;
            let response = timeout(TIMEOUT, socket.next()).await??;
            ensure!(
                response == ServerFrame::Accepted { message_id: message.to_owned() },
                "{response:?}"
            );
        }
    }
    Ok(())
}

/// Receives one message and acknowledges it.
async fn receive_and_ack(
    protocol: Protocol,
    node: SocketAddr,
    to: &Device,
) -> Result<DeliveredMessage> {
    match protocol {
        Protocol::Rest => {
            let messages = fetch_pending(node, to, 10).await?;
            let first = messages.into_iter().next().context("no message arrived")?;
            let body = json!({"message_ids": [first.message_id]});
            let path = "/api/v1/messages/acknowledge";
            let reply = to.rest_client(node).post(path, &body, TIMEOUT).await?;
            ensure!(reply.status == StatusCode::OK, "{reply:?}");
            ensure!(reply.body["acknowledged"] == 1, "{reply:?}");
            Ok(first)
        }
        Protocol::WebSocket => {
            let dial = DialOptions::new(node, TIMEOUT);
            let mut socket = WsClient::connect(dial, &to.api_key, AckMode::Explicit).await?;
            let message = next_message(&mut socket).await?;
            socket.send(&json!({"type": "ack", "message_ids": [message.message_id]})).await?;
            wait_for_pending(node, to, 0).await;
            Ok(message)
        }
    }
}

async fn next_message(socket: &mut WsClient) -> Result<DeliveredMessage> {
    match timeout(TIMEOUT, socket.next()).await.context("no message arrived")?? {
        ServerFrame::Message(message) => Ok(message),
        other => bail!("expected a message, got {other:?}"),
    }
}

async fn fetch_pending(node: SocketAddr, to: &Device, wait: u64) -> Result<Vec<DeliveredMessage>> {
    let path = format!("/api/v1/messages/receive/{}?wait={wait}", to.id);
    let reply = to.rest_client(node).get(&path, TIMEOUT + Duration::from_secs(wait)).await?;
    ensure!(reply.status == StatusCode::OK, "{reply:?}");
    Ok(serde_json::from_value(reply.body)?)
}

/// Polls until `count` messages are pending, because an `ack` frame gets no response.
async fn wait_for_pending(node: SocketAddr, to: &Device, count: usize) {
    eventually(&format!("{count} messages are pending"), TIMEOUT, async || {
        fetch_pending(node, to, 0).await.expect("the fetch should succeed").len() == count
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn messages_are_delivered_across_all_node_and_protocol_pairs() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("mix")).await?;
    let nodes = cluster.client_addresses();
    let mut count = 0;
    for (a, from_node) in nodes.iter().enumerate() {
        for (b, to_node) in nodes.iter().enumerate() {
            // Devices can register on one node and then use any other node.
            let registration_node = nodes[(a + b) % nodes.len()];
            let from = register_device(registration_node, &format!("from-{a}-{b}")).await?;
            let to = register_device(registration_node, &format!("to-{a}-{b}")).await?;
            for send_protocol in PROTOCOLS {
                for receive_protocol in PROTOCOLS {
                    let case = format!("{send_protocol:?}@{a} to {receive_protocol:?}@{b}");
                    send(send_protocol, *from_node, &from, &to, &case)
                        .await
                        .context(case.clone())?;
                    let received = receive_and_ack(receive_protocol, *to_node, &to)
                        .await
                        .context(case.clone())?;
                    ensure!(
                        received.message_id == case && received.sender_id == from.id,
                        "{case}: {received:?}"
                    );
                    ensure!(received.content == BASE64.encode(&case), "{case}: {received:?}");
                    ensure!(received.priority_level() == Some(1), "{case}: {received:?}");
                    count += 1;
                    ensure!(fetch_pending(*from_node, &to, 0).await?.is_empty(), "{case}");
                }
            }
        }
    }
    assert_eq!(count, 36);
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn connected_device_receives_messages_and_ephemeral_frames() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("live")).await?;
    let nodes = cluster.client_addresses();
    let alice = register_device(nodes[0], "alice").await?;
    let bob = register_device(nodes[1], "bob").await?;
    let dial = |node| DialOptions::new(node, TIMEOUT);
    let mut alice_socket =
        WsClient::connect(dial(nodes[1]), &alice.api_key, AckMode::Explicit).await?;
    // Bob acts as a standard MOSA client, which never sends `ack` frames.
    let mut bob_socket = WsClient::connect(dial(nodes[2]), &bob.api_key, AckMode::Pong).await?;
    for i in 0..20 {
        let id = format!("to-bob-{i}");
        alice_socket
            .send(&json!({"type": "message", "recipient_id": "bob", "message_id": id,
            "content": "AA=="}))
            .await?;
        let accepted = timeout(TIMEOUT, alice_socket.next()).await??;
        ensure!(accepted == ServerFrame::Accepted { message_id: id.clone() }, "{accepted:?}");
        let received = next_message(&mut bob_socket).await?;
        ensure!(received.message_id == id && received.seq == i + 1, "{received:?}");
    }
    // Bob's WebSocket Pongs do not count as acknowledgments here, because he sent them early. The
    // REST API must therefore return his messages until he acknowledges them explicitly.
    let ids: Vec<_> = fetch_pending(nodes[0], &bob, 0)
        .await?
        .into_iter()
        .map(|message| message.message_id)
        .collect();
    ensure!(ids.first().is_some_and(|id| id == "to-bob-0"), "{ids:?}");
    let body = json!({"message_ids": ids});
    bob.rest_client(nodes[1]).post("/api/v1/messages/acknowledge", &body, TIMEOUT).await?;
    ensure!(fetch_pending(nodes[2], &bob, 0).await?.is_empty());
    for kind in ["audio_stream", "video_signal"] {
        alice_socket
            .send(&json!({"type": kind, "recipient_id": "bob", "data": "AAEC", "n": 7}))
            .await?;
        let ServerFrame::Other(frame) = timeout(TIMEOUT, bob_socket.next()).await?? else {
            bail!("expected an ephemeral frame");
        };
        ensure!(frame["type"] == kind && frame["sender_id"] == "alice", "{frame}");
        ensure!(frame["data"] == "AAEC" && frame["n"] == 7, "{frame}");
    }
    // An unapproved sender must not learn whether the recipient is online.
    alice_socket
        .send(&json!({"type": "audio_stream", "recipient_id": "nobody", "data": "AA=="}))
        .await?;
    tokio::time::sleep(Duration::from_secs(1)).await;
    alice_socket.send(&json!({"type": "the end"})).await?;
    let ServerFrame::Other(frame) = timeout(TIMEOUT, alice_socket.next()).await?? else {
        bail!("expected an error frame");
    };
    ensure!(frame["code"] == "unknown_type", "{frame}");
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_follows_device_across_nodes_and_restart() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("backlog")).await?;
    let nodes = cluster.client_addresses();
    let from = register_device(nodes[0], "writer").await?;
    let to = register_device(nodes[0], "reader").await?;
    for i in 1..=30 {
        send(Protocol::Rest, nodes[i % 3], &from, &to, &format!("m{i}")).await?;
    }
    let mut acked = 0;
    // Connect the recipient to each node in turn, and acknowledge 10 messages there. The next node
    // must deliver only the messages that are still unacknowledged.
    for node in &nodes {
        let backlog = fetch_pending(*node, &to, 0).await?;
        let ids: Vec<_> = backlog.iter().map(|message| message.message_id.clone()).collect();
        let expected: Vec<_> = (acked + 1..=30).map(|i| format!("m{i}")).collect();
        ensure!(ids == expected, "{ids:?}");
        let dial = DialOptions::new(*node, TIMEOUT);
        let mut socket = WsClient::connect(dial, &to.api_key, AckMode::Explicit).await?;
        for i in acked + 1..=acked + 10 {
            let message = next_message(&mut socket).await?;
            ensure!(message.message_id == format!("m{i}"), "{message:?}");
            ensure!(message.seq == i as u64, "{message:?}");
        }
        socket.send(&json!({"type": "ack", "message_ids": ids[..10]})).await?;
        acked += 10;
        wait_for_pending(*node, &to, 30 - acked).await;
    }
    for node in &nodes {
        ensure!(fetch_pending(*node, &to, 0).await?.is_empty());
    }
    // Pending messages and sequence numbers survive a graceful restart of all nodes.
    send(Protocol::WebSocket, nodes[2], &from, &to, "last").await?;
    cluster.restart_all().await?;
    for node in cluster.client_addresses() {
        let remaining = fetch_pending(node, &to, 0).await?;
        ensure!(
            remaining.len() == 1 && remaining[0].message_id == "last" && remaining[0].seq == 31,
            "{remaining:?}"
        );
    }
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn backlog_confirmed_only_by_pong_is_returned_by_rest() -> Result<()> {
    let mut cluster = LocalCluster::start(ClusterOptions::three_nodes("early-pong")).await?;
    let nodes = cluster.client_addresses();
    let (alice, bob) =
        (register_device(nodes[0], "alice").await?, register_device(nodes[0], "bob").await?);
    for number in 1..=5 {
        send(Protocol::Rest, nodes[0], &alice, &bob, &format!("m{number}")).await?;
    }
    // Act as a client that replies to WebSocket Pings but discards all messages. Reconnect
    // repeatedly, until the server no longer pushes the pending messages to a new connection.
    let discard = async {
        for node in nodes.iter().cycle() {
            let dial = DialOptions::new(*node, TIMEOUT);
            let mut socket = WsClient::connect(dial, &bob.api_key, AckMode::Pong).await?;
            let mut frames = 0;
            while let Ok(frame) = timeout(Duration::from_secs(1), socket.next()).await {
                frame?;
                frames += 1;
            }
            if frames == 0 {
                break;
            }
        }
        anyhow::Ok(())
    };
    timeout(TIMEOUT, discard).await.context("the server keeps pushing the same backlog")??;
    let retained = fetch_pending(nodes[1], &bob, 0).await?;
    let ids: Vec<_> = retained.iter().map(|message| message.message_id.as_str()).collect();
    assert_eq!(ids, ["m1", "m2", "m3", "m4", "m5"]);
    cluster.stop().await
}
