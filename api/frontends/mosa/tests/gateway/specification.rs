//! Runs the examples in MOSA's "Custom Gateway API Specification", with exactly their fields.

use heliograph_cluster_api::ApiKey;
use heliograph_http_testkit::Request;
use serde_json::{Value, json};

use super::support::{
    TestServer,
    http::{get, post},
    start_server, unix_seconds,
    ws::WsClient,
};

/// Sends a request with the headers that the specification requires.
async fn call(server: &TestServer, key: Option<&ApiKey>, request: Request) -> Value {
    let request =
        request.header("accept", "application/json").header("x-mosa-timestamp", unix_seconds());
    let request = match key {
        Some(key) => request.bearer(key),
        None => request,
    };
    let response = request.send(server.address).await;
    assert!(response.status < 300, "{}", response.json());
    response.json()
}

async fn register(server: &TestServer, device: &str) -> ApiKey {
    let body = json!({ "device_id": device, "public_key": "ab".repeat(32) });
    let response = call(server, None, post("/api/v1/auth/register", &body)).await;
    ApiKey::from_text(response["api_key"].as_str().unwrap())
}

#[tokio::test]
async fn rest_examples_work() {
    let server = start_server();
    let status = call(&server, None, get("/api/v1/gateway/status")).await;
    let capabilities = &status["capabilities"];
    assert_eq!([&status["status"], &status["version"]], ["online", "1.0"]);
    assert!(capabilities["websocket_enabled"] == true && capabilities["websocket_url"].is_string());
    let (alice, bob) = (register(&server, "alice").await, register(&server, "bob").await);

    let chunk = json!({
        "message_id": "m", "chunk_index": 0, "total_chunks": 1, "chunk_data": "aGk=",
        "is_last": true,
    });
    let response = call(&server, Some(&alice), post("/api/v1/files/chunk", &chunk)).await;
    assert!(response["success"] == true && response["chunk_index"] == 0, "{response}");
    // The specification names only `file_data`. The other fields are those of a message.
    let file = json!({ "recipient_id": "alice", "message_id": "f", "file_data": "aGk=" });
    call(&server, Some(&alice), post("/api/v1/files/send", &file)).await;

    let message = json!({ "recipient_id": "bob", "content": "aGk=", "message_id": "t", "priority": "normal" });
    call(&server, Some(&alice), post("/api/v1/messages/send", &message)).await;
    let receive = async || call(&server, Some(&bob), get("/api/v1/messages/receive/bob")).await;
    assert_eq!(receive().await[0]["content"], "aGk=");
    let ids = json!({ "message_ids": ["t"] });
    call(&server, Some(&bob), post("/api/v1/messages/acknowledge", &ids)).await;
    assert_eq!(receive().await, json!([]));
}

#[tokio::test]
async fn websocket_examples_work() {
    let server = start_server();
    let connect = async |device| {
        let (key, mut socket) =
            (register(&server, device).await, WsClient::connect(server.address).await);
        socket.send(&json!({ "type": "auth", "token": key.expose() })).await;
        assert_eq!(socket.next_json().await["type"], "auth_success");
        socket
    };
    let (mut alice, mut bob) = (connect("alice").await, connect("bob").await);
    for kind in ["message", "audio_stream", "video_signal"] {
        alice.send(&json!({ "type": kind, "recipient_id": "bob", "content": "aGk=" })).await;
        let frame = bob.next_json().await;
        assert_eq!([&frame["type"], &frame["content"]], [kind, "aGk="]);
    }
}
