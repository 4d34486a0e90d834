//! A value is accepted in any JSON type in which it has one obvious meaning.

use heliograph_cluster_api::ApiKey;
use serde_json::{Value, json};

use super::support::{
    TestServer,
    http::{Response, get, post, request},
    start_server, unix_seconds,
    ws::WsClient,
};

async fn call(server: &TestServer, key: &ApiKey, route: &str, body: &Value) -> Response {
    post(&format!("/api/v1/{route}"), body).bearer(key).send(server.address).await
}

async fn receive(server: &TestServer, key: &ApiKey) -> Value {
    let request = get("/api/v1/messages/receive/42?limit=10.0&wait=5.0");
    request.bearer(key).send(server.address).await.json()
}

#[tokio::test]
async fn numeric_id_means_the_same_as_its_digits() {
    let server = start_server();
    let body = json!({"device_id": 42, "public_key": "ab".repeat(32)});
    let response = post("/api/v1/auth/register", &body).send(server.address).await;
    let key = ApiKey::from_text(response.json()["api_key"].as_str().unwrap());
    let mut body = json!({
        "recipient_id": 42, "message_id": u64::MAX, "content": "aGk=", "ttl_seconds": "60",
        "receipt": 0,
    });
    assert_eq!(call(&server, &key, "messages/send", &body).await.status, 202);
    body["message_id"] = u64::MAX.to_string().into();
    assert_eq!(call(&server, &key, "messages/send", &body).await.json()["duplicate"], true);
    assert_eq!(receive(&server, &key).await[0]["message_id"], body["message_id"]);
    let ids = json!({"message_ids": [u64::MAX]});
    assert_eq!(call(&server, &key, "messages/acknowledge", &ids).await.json()["acknowledged"], 1);

    let policy = json!({"accept": "known", "written_to": [43, "44"]}).to_string();
    let put = request("PUT", "/api/v1/contacts/policy").header("content-type", "application/json");
    assert_eq!(put.body(policy).bearer(&key).send(server.address).await.status, 200);
}

#[tokio::test]
async fn websocket_frames_accept_loose_types() {
    let server = start_server();
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    let mut recipient = WsClient::connect(server.address).await;
    let token = server.relay.device("42");
    recipient.send(&json!({"type": "auth", "token": token.expose(), "ack": "explicit"})).await;
    assert_eq!(recipient.next_json().await["type"], "auth_success");
    let content = "data:application/octet-stream;base64,aGk=";
    let mut frame = json!({
        "type": "message", "recipient_id": 42, "message_id": 7, "content": content,
        "timestamp": 1_800_000_000.25,
    });
    alice.send(&frame).await;
    assert_eq!(alice.next_json().await["type"], "accepted");
    let message = recipient.next_json().await;
    assert_eq!([&message["message_id"], &message["content"]], ["7", "aGk="]);
    recipient.send(&json!({"type": "ack", "seqs": [{"priority": "1", "seq": "1"}]})).await;
    server.relay.wait_until(|relay| relay.pending("42") == 0).await;

    frame["content"] = "?".into();
    alice.send(&frame).await;
    let error = alice.next_json().await;
    assert_eq!([&error["type"], &error["message_id"]], ["error", "7"]);
}

#[tokio::test]
async fn chunks_accept_loose_types() {
    let server = start_server();
    let key = server.relay.device("42");
    let chunks = [
        (json!("0"), json!(0), "data:image/png;base64,YQ=="),
        (json!("1.0"), json!("False"), "DATA:;BASE64,Yg=="),
        (json!(2.0), json!(1), "data:text/plain;charset=utf-8;base64,Yw\r\n=="),
    ];
    for (index, is_last, data) in chunks {
        let body = json!({
            "recipient_id": 42, "message_id": 7, "file_name": 2026, "chunk_index": index,
            "total_chunks": "3", "is_last": is_last, "chunk_data": data,
        });
        let response = call(&server, &key, "files/chunk", &body).await;
        assert_eq!(response.json()["success"], true, "{body}");
    }
    let messages = receive(&server, &key).await;
    assert_eq!(messages[0]["file_name"], "2026");
    let path = format!("/api/v1/files/{}", messages[0]["file_id"].as_str().unwrap());
    assert_eq!(get(&path).bearer(&key).send(server.address).await.body, b"abc");
}

#[tokio::test]
async fn fractional_timestamps_are_accepted() {
    let server = start_server();
    let (key, now) = (server.relay.device("42"), unix_seconds());
    for timestamp in [format!("{now}.25"), format!("{now}250.5"), format!("{:E}", now as f64)] {
        let request = get("/api/v1/messages/receive/42").header("x-mosa-timestamp", &timestamp);
        let response = request.bearer(&key).send(server.address).await;
        assert_eq!(response.status, 200, "{timestamp}");
        assert_eq!(response.header("content-type"), Some("application/json; charset=utf-8"));
    }
}

#[tokio::test]
async fn values_without_one_obvious_meaning_are_rejected() {
    let server = start_server();
    let key = server.relay.device("42");
    for (field, value) in [
        // The digits are valid Base64, but the sender did not mean the bytes that they encode.
        ("content", json!(1234)),
        ("content", json!("data:text/plain,aGk=")),
        ("content", json!("data:text/plain;base64, aGk=")),
        ("message_id", json!(true)),
        ("recipient_id", json!([42])),
        ("ttl_seconds", json!("1.5")),
        ("ttl_seconds", json!(true)),
        ("receipt", json!(2)),
        ("receipt", json!("")),
    ] {
        let mut body = json!({"recipient_id": "42", "message_id": "m", "content": "aGk="});
        body[field] = value;
        let response = call(&server, &key, "messages/send", &body).await;
        assert_eq!((response.status, response.error_fields()), (400, vec![field.into()]), "{body}");
    }
    assert_eq!(server.relay.pending("42"), 0);
}
