//! Content reaches the recipient unchanged or is rejected.

use serde_json::json;

use super::support::{
    http::{get, post},
    start_server,
    ws::WsClient,
};

#[tokio::test]
async fn base64_with_stray_characters_is_rejected_on_every_route() {
    let server = start_server();
    let alice = server.relay.device("alice");
    server.relay.device("bob");
    let mut socket = WsClient::open(server.address, &alice).await;
    for text in ["hello bob", "aGVs\tbG8=", "aGVsbG8= "] {
        let routes = [
            ("messages/send", "content"),
            ("files/send", "file_data"),
            ("files/chunk", "chunk_data"),
        ];
        for (route, field) in routes {
            let body = json!({
                "recipient_id": "bob", "message_id": "m", "chunk_index": 0, "total_chunks": 1,
                field: text,
            });
            let request = post(&format!("/api/v1/{route}"), &body).bearer(&alice);
            let response = request.send(server.address).await;
            assert_eq!(
                (response.status, response.error_fields()),
                (400, vec![field.into()]),
                "{text}"
            );
        }
        socket.send(&json!({"type": "message", "recipient_id": "bob", "content": text})).await;
        assert_eq!(socket.next_json().await["errors"][0]["field"], "content", "{text}");
    }
    assert_eq!(server.relay.pending("bob"), 0);
}

#[tokio::test]
async fn line_breaks_are_ignored_and_do_not_count_as_content() {
    let server = start_server();
    let bob = server.relay.device("bob");
    for (content, status) in [("\r\n", 400), ("aGVs\r\nbG8=\n", 202)] {
        let body = json!({"recipient_id": "bob", "message_id": "m", "content": content});
        let response = post("/api/v1/messages/send", &body).bearer(&bob).send(server.address).await;
        assert_eq!(response.status, status, "{content:?}");
    }
    let received = get("/api/v1/messages/receive/bob").bearer(&bob).send(server.address).await;
    assert_eq!(received.json()[0]["content"], "aGVsbG8=");
}
