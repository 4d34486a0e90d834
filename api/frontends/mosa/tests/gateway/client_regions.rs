//! Tests how the Rust client chooses between the addresses of several regions.

use std::{sync::atomic::Ordering, time::Duration};

use heliograph_client::{
    AckMode, AuthMethod, Client, ClientConfig, ClientEvent, Nodes, OutgoingMessage, ReceiveOptions,
    send_until_accepted,
};
use heliograph_cluster_api::{CloseReason, Push, RelayError, model::DeviceId};
use tokio::time::Instant;

use super::support::{TEST_TIMEOUT, TestServer, start_server, with_timeout};

/// Returns clients of Alice whose requests never time out during a test.
fn nodes(servers: &[&TestServer], heartbeat_interval: Duration) -> Nodes {
    let timeout = 2 * TEST_TIMEOUT;
    let config = ClientConfig { timeout, heartbeat_interval, ..ClientConfig::default() };
    let client = |server: &&TestServer| {
        let client = Client::new(&format!("http://{}", server.address), &config).unwrap();
        client.with_key(server.relay.device("alice"))
    };
    Nodes::new(servers.iter().map(client).collect())
}

fn message() -> OutgoingMessage {
    OutgoingMessage::new(DeviceId::new("bob").unwrap(), "x")
}

async fn send(nodes: &Nodes) {
    send_until_accepted(nodes, &message(), Instant::now() + TEST_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn requests_leave_a_silent_region_with_several_addresses() {
    let (silent, server) = (std::net::TcpListener::bind("127.0.0.1:0").unwrap(), start_server());
    let config = ClientConfig { timeout: 2 * TEST_TIMEOUT, ..ClientConfig::default() };
    let addresses = [silent.local_addr().unwrap(); 6].into_iter().chain([server.address]);
    let clients = addresses.map(|address| Client::new(&format!("http://{address}"), &config));
    let nodes = Nodes::new(clients.map(Result::unwrap).collect());
    let nodes = nodes.with_key(&server.relay.device("alice"));
    for _ in 0..6 {
        with_timeout(send(&nodes)).await;
    }
    assert_eq!(server.relay.pending("bob"), 6);
}

#[tokio::test]
async fn long_poll_stays_on_a_healthy_node_and_leaves_an_isolated_node() {
    let (near, far) = (start_server(), start_server());
    let (nodes, alice) = (nodes(&[&near, &far], TEST_TIMEOUT), DeviceId::new("alice").unwrap());
    let poll = |wait| {
        let (options, alice) = (ReceiveOptions { wait, ..ReceiveOptions::default() }, &alice);
        nodes.try_each(move |client| client.receive(alice, options))
    };
    poll(Duration::from_secs(2)).await.unwrap();
    assert_eq!(far.relay.polls_started.load(Ordering::SeqCst), 0);
    near.relay.set_not_ready(Some("no leaders"));
    tokio::select! {
        biased;
        result = poll(2 * TEST_TIMEOUT) => panic!("the poll should still wait: {result:?}"),
        () = far.relay.wait_until(|relay| relay.polls_started.load(Ordering::SeqCst) > 0) => {}
    }
}

#[tokio::test]
async fn status_429_is_no_reason_to_move() {
    let (near, far) = (start_server(), start_server());
    let (nodes, message) = (nodes(&[&near, &far], TEST_TIMEOUT), message());
    near.relay.fail_next([RelayError::MailboxFull]);
    assert!(nodes.try_each(|client| client.send(&message)).await.unwrap_err().is_retryable());
    send(&nodes).await;
    assert_eq!((near.relay.pending("bob"), far.relay.pending("bob")), (1, 0));
}

#[tokio::test]
async fn websocket_repeats_a_pending_send_outside_an_isolated_region() {
    let (near, far) = (start_server(), start_server());
    let nodes = nodes(&[&near, &far], TEST_TIMEOUT);
    let (sender, mut events) = nodes.connect(AckMode::Explicit).await.unwrap();
    let _guard = near.relay.send_gate.clone().write_owned().await;
    near.relay.set_not_ready(Some("no leaders"));
    with_timeout(sender.send(&message())).await.unwrap();
    assert_eq!(events.next().await, Some(ClientEvent::Resumed(AuthMethod::ApiKey)));
    assert_eq!((near.relay.pending("bob"), far.relay.pending("bob")), (0, 1));
}

#[tokio::test]
async fn websocket_and_requests_return_to_the_preferred_node() {
    let (near, far) = (start_server(), start_server());
    let nodes = nodes(&[&near, &far], Duration::from_secs(1));
    let (_sender, _events) = nodes.connect(AckMode::Explicit).await.unwrap();
    near.relay.push("alice", &Push::Close(CloseReason::TryAgainLater));
    far.relay.wait_until(|relay| relay.sessions("alice").len() == 1).await;
    far.relay.wait_until(|relay| relay.sessions("alice").is_empty()).await;
    near.relay.wait_until(|relay| relay.sessions("alice").len() == 1).await;
    send(&nodes).await;
    assert_eq!(near.relay.pending("bob"), 1);
}
