//! Content reaches the recipient unchanged or is rejected.

use serde_json::json;

use super::support::{
    Rig,
    http::{get, post},
    ws::Ws,
};

#[tokio::test]
async fn base64_with_stray_characters_is_rejected_on_every_route() {
    let rig = Rig::start();
    let alice = rig.relay.device("alice");
    rig.relay.device("bob");
    let mut socket = Ws::open(rig.address, &alice).await;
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
            let request = post(&format!("/api/v1/{route}"), &body).key(&alice);
            let response = request.send(rig.address).await;
            assert_eq!((response.status, response.fields()), (400, vec![field.into()]), "{text}");
        }
        socket.send(&json!({"type": "message", "recipient_id": "bob", "content": text})).await;
        assert_eq!(socket.json().await["errors"][0]["field"], "content", "{text}");
    }
    assert_eq!(rig.relay.pending("bob"), 0);
}

#[tokio::test]
async fn line_breaks_are_ignored_and_do_not_count_as_content() {
    let rig = Rig::start();
    let bob = rig.relay.device("bob");
    for (content, status) in [("\r\n", 400), ("aGVs\r\nbG8=\n", 202)] {
        let body = json!({"recipient_id": "bob", "message_id": "m", "content": content});
        let response = post("/api/v1/messages/send", &body).key(&bob).send(rig.address).await;
        assert_eq!(response.status, status, "{content:?}");
    }
    let received = get("/api/v1/messages/receive/bob").key(&bob).send(rig.address).await;
    assert_eq!(received.json()[0]["content"], "aGVsbG8=");
}
