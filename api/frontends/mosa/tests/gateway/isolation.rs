//! Tests that one client's memory use or panic does not affect other clients.

use std::time::Duration;

use crate::{
    socket::message,
    support::{
        TEST_TIMEOUT, TestServer,
        http::{get, post, raw, read_response, request},
        start_server, start_server_with, test_config, with_timeout,
        ws::{RawWsClient, WsClient, WsEvent},
    },
};
use heliograph_cluster_api::ApiKey;
use heliograph_server::MIN_MEMORY_BYTES;
use heliograph_testkit::{PANIC_MESSAGE_ID, eventually};
use heliograph_websocket::codec::Opcode;
use serde_json::json;
use tokio::{io::AsyncWriteExt as _, net::TcpStream};

const SEND: &str = "/api/v1/messages/send";
/// Size of a large request body that is still within the limit.
const LARGE_BODY_BYTES: usize = 250_000;

fn start_with_min_memory() -> TestServer {
    let mut config = test_config();
    config.port.limits.max_memory_bytes = MIN_MEMORY_BYTES;
    start_server_with(config)
}

/// Sends a request without the last byte of its body and returns the open connection. The request
/// comes from another client address than the test's other requests.
async fn send_incomplete_body(server: &TestServer, key: &ApiKey) -> TcpStream {
    let head = request("POST", SEND)
        .bearer(key)
        .header("x-forwarded-for", "192.0.2.1")
        .header("content-type", "application/json")
        .header("content-length", LARGE_BODY_BYTES);
    with_timeout(async {
        let mut stream = raw::send(server.address, head.to_bytes()).await;
        // The write may fail if the server has already rejected the request.
        let _ = stream.write_all(&vec![b' '; LARGE_BODY_BYTES - 1]).await;
        // The server runs on this thread and needs one turn per read. Let it read the whole body, so
        // that the requests reserve their memory in order.
        for _ in 0..LARGE_BODY_BYTES / 1024 {
            tokio::task::yield_now().await;
        }
        stream
    })
    .await
}

#[tokio::test]
async fn incomplete_bodies_cannot_exhaust_shared_memory() {
    let server = start_with_min_memory();
    let alice = server.relay.device("alice");
    let mut streams = Vec::new();
    for _ in 0..MIN_MEMORY_BYTES / LARGE_BODY_BYTES {
        streams.push(send_incomplete_body(&server, &alice).await);
    }
    // The earlier unfinished requests hold all the memory that their client may use, so the server
    // must reject the last request.
    let last = streams.last_mut().unwrap();
    let response = read_response(last).await.unwrap();
    assert_eq!((response.status, response.problem_code().as_str()), (503, "overloaded"));
    assert!(response.header("retry-after").is_some());
    let body = json!({"recipient_id": "bob", "message_id": "m", "content": "A".repeat(60_000)});
    assert_eq!(post(SEND, &body).bearer(&alice).send(server.address).await.status, 202);
    drop(streams);
    with_timeout(async {
        let body = json!({"recipient_id": "bob", "message_id": "n", "content": "AAAA",
            "more": " ".repeat(LARGE_BODY_BYTES - 100)});
        eventually("a large message is accepted", TEST_TIMEOUT, async || {
            post(SEND, &body).bearer(&alice).send(server.address).await.status == 202
        })
        .await;
    })
    .await;
}

#[tokio::test]
async fn incomplete_websocket_messages_cannot_exhaust_shared_memory() {
    let server = start_with_min_memory();
    let alice = server.relay.device("alice");
    let mut early = WsClient::open(server.address, &alice).await;
    let mut greedy = Vec::new();
    // Open connections that each send the start of a large message and never finish it. Stop when
    // the server closes one with code 1013 (Try Again Later).
    let part = "x".repeat(120_000);
    let mut rejected = 0;
    while rejected == 0 {
        let mut socket = RawWsClient::open(server.address, &alice).await;
        socket.send_first_fragment(Opcode::Text, part.as_bytes()).await;
        // Send two Pings and wait for the response to each, so that the server has time to process
        // the unfinished message. Afterward, the server has either buffered the message or closed
        // the connection.
        for _ in 0..2 {
            if socket.try_send(Opcode::Ping, b"?").await
                && let WsEvent::Close(code) = socket.next().await
            {
                assert_eq!(code, Some(1013));
                rejected += 1;
                break;
            }
        }
        greedy.push(socket);
        assert!(
            greedy.len() * part.len() < MIN_MEMORY_BYTES,
            "a connection should be rejected before the memory limit is far exceeded"
        );
    }
    early.send(&message("bob", "m")).await;
    assert_eq!(early.next_json().await["type"], "accepted");
}

#[tokio::test]
async fn body_timeout_extends_with_received_bytes() {
    let mut config = test_config();
    config.port.limits.body_timeout = Duration::from_millis(100);
    let server = start_server_with(config);
    let alice = server.relay.device("alice");
    let body = json!({"recipient_id": "bob", "message_id": "m", "content": "A".repeat(8_000)});
    let bytes = post(SEND, &body).bearer(&alice).to_bytes();
    with_timeout(async {
        let (first, rest) = bytes.split_at(bytes.len() - 100);
        let mut stream = raw::send(server.address, first).await;
        // Pause for longer than `body_timeout`. The request must still succeed, because received
        // bytes extend the timeout. The 8 KB sent so far extend it by much more than this pause.
        tokio::time::sleep(Duration::from_millis(500)).await;
        stream.write_all(rest).await.unwrap();
        assert_eq!(read_response(&mut stream).await.unwrap().status, 202);
    })
    .await;
}

#[tokio::test]
async fn oversized_registration_body_is_rejected() {
    let server = start_server();
    let body = json!({"device_id": "x", "more": " ".repeat(20_000)});
    let response = post("/api/v1/auth/register", &body).send(server.address).await;
    assert_eq!((response.status, response.problem_code().as_str()), (413, "body_too_large"));
}

#[tokio::test]
async fn panic_affects_only_its_own_connection() {
    let server = start_server();
    let (alice, mallory) = (server.relay.device("alice"), server.relay.device("mallory"));
    let mut bystander = WsClient::open(server.address, &alice).await;
    let mut panicking = WsClient::open(server.address, &mallory).await;
    panicking.send(&message("bob", PANIC_MESSAGE_ID)).await;
    assert!(matches!(panicking.next().await, WsEvent::Eof));
    let body = json!({"recipient_id": "bob", "message_id": PANIC_MESSAGE_ID, "content": "AAAA"});
    let response = post(SEND, &body).bearer(&mallory).send(server.address).await;
    assert_eq!((response.status, response.problem_code().as_str()), (500, "internal"));
    bystander.send(&message("bob", "m")).await;
    assert_eq!(bystander.next_json().await["type"], "accepted");
    assert_eq!(get("/livez").send(server.address).await.status, 200);
    server.relay.wait_until(|relay| relay.sessions("mallory").is_empty()).await;
}
