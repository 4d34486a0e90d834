//! A request that is in flight when its API key is revoked has no effect.

use std::sync::atomic::Ordering;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::ApiKey;
use heliograph_websocket::codec::Opcode;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpSocket,
};

use super::{
    socket::message,
    support::{
        TestServer,
        http::{get, post, raw, read_response, request},
        start_server, with_timeout,
        ws::{RawWsClient, WsEvent},
    },
};

async fn revoke(server: &TestServer, key: &ApiKey) {
    let request = post("/api/v1/auth/revoke", &json!({"scope": "key"})).bearer(key);
    assert_eq!(request.send(server.address).await.status, 200);
}

async fn send_to_alice(server: &TestServer) {
    let request = post("/api/v1/messages/send", &message("alice", "m"));
    assert_eq!(request.bearer(&server.relay.device("bob")).send(server.address).await.status, 202);
}

#[tokio::test]
async fn key_revoked_while_the_body_is_in_flight_is_rejected_on_every_route() {
    let server = start_server();
    send_to_alice(&server).await;
    let body = json!({
        "recipient_id": "bob", "message_id": "m", "content": "aGk=", "file_data": "aGk=",
        "chunk_data": "aGk=", "chunk_index": 0, "total_chunks": 1, "state": "blocked",
    });
    let routes = [
        ("POST", "messages/send"),
        ("POST", "messages/acknowledge"),
        ("POST", "files/send"),
        ("POST", "files/chunk"),
        ("POST", "auth/revoke"),
        ("PUT", "auth/recovery"),
        ("PUT", "contacts/bob"),
        ("PUT", "push"),
    ];
    for (method, route) in routes {
        let key = server.relay.device("alice");
        let bytes = request(method, &format!("/api/v1/{route}"))
            .header("content-type", "application/json")
            .header("expect", "100-continue")
            .bearer(&key)
            .body(body.to_string())
            .to_bytes();
        let (head, rest) = bytes.split_at(bytes.len() - body.to_string().len());
        let mut stream = raw::send(server.address, head).await;
        // The server sends `100 Continue` only after it has accepted the API key.
        assert_eq!(read_response(&mut stream).await.unwrap().status, 100, "{route}");
        revoke(&server, &key).await;
        stream.write_all(rest).await.unwrap();
        let response = read_response(&mut stream).await.unwrap();
        assert_eq!(response.status, 401, "{route}");
        assert_eq!(response.problem_code(), "token_invalid", "{route}");
    }
    assert_eq!((server.relay.pending("alice"), server.relay.pending("bob")), (1, 0));
}

#[tokio::test]
async fn websocket_frame_completed_after_revocation_is_ignored() {
    let server = start_server();
    let key = server.relay.device("alice");
    let mut socket = RawWsClient::open(server.address, &key).await;
    let frame = message("bob", "m").to_string();
    socket.send_first_fragment(Opcode::Text, &frame.as_bytes()[..1]).await;
    revoke(&server, &key).await;
    socket.try_send(Opcode::Continuation, &frame.as_bytes()[1..]).await;
    assert!(matches!(socket.next().await, WsEvent::Close(Some(4401))));
    assert_eq!(server.relay.sends_started.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn event_stream_ends_when_key_is_revoked() {
    let server = start_server();
    let key = server.relay.device("alice");
    let (events, ()) =
        tokio::join!(get("/api/v1/messages/stream").bearer(&key).send(server.address), async {
            server.relay.wait_until(|relay| relay.sessions("alice").len() == 1).await;
            revoke(&server, &key).await;
            send_to_alice(&server).await;
        });
    assert!(events.status == 200 && !events.text().contains("data:"), "{events:?}");
}

#[tokio::test]
async fn download_stops_when_key_is_revoked() {
    // The file must be larger than all buffers between the server's storage and the client
    // together. Otherwise, it could be fully sent before the key is revoked.
    const CHUNKS: usize = 4;
    const CHUNK_BYTES: usize = 3 << 20;
    let server = start_server();
    let key = server.relay.device("alice");
    let data = STANDARD.encode(vec![0; CHUNK_BYTES]);
    let mut path = String::new();
    for index in 0..CHUNKS {
        let chunk = json!({
            "recipient_id": "alice", "message_id": "m", "chunk_index": index,
            "total_chunks": CHUNKS, "chunk_data": data,
        });
        let response = post("/api/v1/files/chunk", &chunk).bearer(&key).send(server.address).await;
        path = format!("/api/v1/files/{}", response.json()["file_id"].as_str().unwrap());
    }
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(64 << 10).unwrap();
    let mut stream = socket.connect(server.address).await.unwrap();
    stream
        .write_all(&get(&path).header("connection", "close").bearer(&key).to_bytes())
        .await
        .unwrap();
    let mut status = [0; 12];
    with_timeout(stream.read_exact(&mut status)).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    revoke(&server, &key).await;
    let mut rest = Vec::new();
    // Ignore a read error, because the server may abort the download with a TCP reset.
    let _ = with_timeout(stream.read_to_end(&mut rest)).await;
    assert!(
        rest.len() < CHUNKS * CHUNK_BYTES,
        "the download should stop before the whole file is sent"
    );
}
