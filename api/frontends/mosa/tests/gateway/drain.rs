//! Tests for draining a server: the frames that clients receive, their order, and session
//! resumption.

use std::{sync::atomic::Ordering, time::Duration};

use heliograph_cluster_api::{ApiKey, Connectivity};
use serde_json::{Value, json};

use super::support::{
    TestServer,
    http::{get, post},
    start_server, with_timeout,
    ws::{WsClient, WsEvent},
};

const SEND: &str = "/api/v1/messages/send";
const NEXT_NODE_URL: &str = "ws://next.example/ws";

fn message_frame(recipient: &str, id: &str) -> Value {
    json!({ "type": "message", "recipient_id": recipient, "content": "aGVsbG8=", "message_id": id })
}

/// Connects, sends an `auth` frame with the given fields, and returns the client and the response.
async fn connect_with_auth(server: &TestServer, mut auth: Value) -> (WsClient, Value) {
    let mut ws = WsClient::connect(server.address).await;
    auth["type"] = json!("auth");
    ws.send(&auth).await;
    let response = ws.next_json().await;
    (ws, response)
}

/// Returns the `resume` frame and the close code that follows it.
async fn read_resume_hint(ws: &mut WsClient) -> (Value, u16) {
    let hint = ws.next_json().await;
    (hint, ws.wait_for_close().await)
}

async fn obtain_ticket(server: &TestServer, key: &ApiKey) -> String {
    let mut ws = WsClient::open(server.address, key).await;
    server.inner().close_connections(Duration::ZERO).await;
    let (hint, code) = read_resume_hint(&mut ws).await;
    assert_eq!((hint["type"].as_str(), code), (Some("resume"), 1012));
    assert_eq!(
        (hint["url"].as_str(), hint["expires_in"].as_u64()),
        (Some(NEXT_NODE_URL), Some(30))
    );
    server.inner().cancel_drain();
    hint["ticket"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn drained_client_gets_single_use_resume_ticket() {
    let server = start_server();
    server.relay.set_resume_url(NEXT_NODE_URL);
    let bob = server.relay.device("bob");
    let ticket = obtain_ticket(&server, &bob).await;
    let (mut ws, response) = connect_with_auth(&server, json!({ "ticket": ticket })).await;
    assert_eq!((&response["type"], &response["resumed"]), (&json!("auth_success"), &json!(true)));
    assert_eq!(response["device_id"], "bob");
    ws.send(&message_frame("bob", "m1")).await;
    assert_eq!(ws.next_json().await["type"], "accepted");
    let (mut again, response) = connect_with_auth(&server, json!({ "ticket": ticket })).await;
    assert_eq!(
        (&response["type"], &response["code"]),
        (&json!("auth_error"), &json!("token_invalid"))
    );
    assert_eq!(again.wait_for_close().await, 3000);
    // If an `auth` frame has both an already used reconnection ticket and a valid API key, the
    // server ignores the ticket and accepts the key.
    let both = json!({ "ticket": ticket, "token": bob.expose() });
    let (_ws, response) = connect_with_auth(&server, both).await;
    assert_eq!((&response["type"], &response["resumed"]), (&json!("auth_success"), &Value::Null));
}

#[tokio::test]
#[ignore = "slow"]
async fn resumed_connection_waits_for_key_verification() {
    let server = start_server();
    server.relay.set_resume_url(NEXT_NODE_URL);
    let bob = server.relay.device("bob");
    let (first, second) = (obtain_ticket(&server, &bob).await, obtain_ticket(&server, &bob).await);
    let guard = server.relay.verify_gate.clone().write_owned().await;
    let (mut ws, response) = connect_with_auth(&server, json!({ "ticket": first })).await;
    assert_eq!(response["type"], "auth_success");
    ws.send(&message_frame("carol", "early")).await;
    let (mut late, _) = connect_with_auth(&server, json!({ "ticket": second })).await;
    late.send(&message_frame("carol", "late")).await;
    drop(guard);
    // Both clients sent a message while the test blocked the verification of their API key. The
    // verification can now finish, so both clients must get a response.
    assert_eq!(ws.next_json().await["message_id"], "early");
    assert_eq!(late.next_json().await["message_id"], "late");
    let guard = server.relay.verify_gate.clone().write_owned().await;
    let third = obtain_ticket(&server, &bob).await;
    let revoke = post("/api/v1/auth/revoke", &json!({})).bearer(&bob);
    assert_eq!(revoke.send(server.address).await.status, 200);
    let before = server.relay.sent_order().len();
    let (mut revoked, response) = connect_with_auth(&server, json!({ "ticket": third })).await;
    assert_eq!(response["type"], "auth_success");
    revoked.send(&message_frame("carol", "revoked")).await;
    drop(guard);
    assert_eq!(revoked.wait_for_close().await, 4401);
    assert_eq!(server.relay.sent_order().len(), before);
}

#[tokio::test]
async fn messages_listed_as_received_are_not_redelivered() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let mut sender = WsClient::open(server.address, &alice).await;
    for id in ["m1", "m2", "m3"] {
        sender.send(&message_frame("bob", id)).await;
        assert_eq!(sender.next_json().await["type"], "accepted");
    }
    let received = json!([{ "priority": "normal", "seq": 1 }, { "priority": 1, "seq": 2 }]);
    let auth = json!({ "token": bob.expose(), "ack": "explicit", "received": received });
    let (mut ws, response) = connect_with_auth(&server, auth).await;
    assert_eq!(response["type"], "auth_success");
    assert_eq!(ws.next_json().await["message_id"], "m3");
    assert_eq!(server.relay.pending("bob"), 3);
    ws.send(&json!({ "type": "ack", "seqs": received })).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 1).await;
    // This client does not use explicit acknowledgements. Listing a message under `received` in the
    // `auth` frame therefore acknowledges it.
    let received = json!([{ "priority": "normal", "seq": 3 }]);
    let (_ws, _) =
        connect_with_auth(&server, json!({ "token": bob.expose(), "received": received })).await;
    server.relay.wait_until(|relay| relay.pending("bob") == 0).await;
    for invalid in [json!(7), json!([7]), json!([{ "seq": 1 }, { "priority": "no", "seq": 1 }])] {
        let auth = json!({ "token": bob.expose(), "received": invalid });
        assert_eq!(
            connect_with_auth(&server, auth).await.1["code"],
            "validation_failed",
            "{invalid}"
        );
    }
}

#[tokio::test]
async fn in_flight_send_completes_before_drain_closes() {
    let server = start_server();
    let mut ws = WsClient::open(server.address, &server.relay.device("bob")).await;
    let guard = server.relay.send_gate.clone().write_owned().await;
    ws.send(&message_frame("bob", "m1")).await;
    server.relay.wait_until(|relay| relay.sends_started.load(Ordering::SeqCst) == 1).await;
    let (outcome, ()) = tokio::join!(
        async {
            let mut seen = Vec::new();
            loop {
                match ws.next().await {
                    WsEvent::Json(frame) => seen.push(frame["type"].as_str().unwrap().to_owned()),
                    WsEvent::Close(code) => return (seen, code),
                    WsEvent::Eof => panic!("the connection ended without a close frame"),
                    WsEvent::Ping(_) | WsEvent::Pong(_) => {}
                }
            }
        },
        async {
            let draining = server.inner().close_connections(Duration::ZERO);
            let releasing = async {
                tokio::task::yield_now().await;
                drop(guard);
            };
            tokio::join!(draining, releasing);
        }
    );
    assert_eq!(outcome, (vec!["accepted".to_owned()], Some(1012)));
    assert_eq!(
        server.relay.pending("bob"),
        1,
        "the message should not be delivered during the drain"
    );
}

#[tokio::test]
async fn pong_during_drain_still_acknowledges() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let mut recipient = WsClient::open(server.address, &bob).await;
    let mut sender = WsClient::open(server.address, &alice).await;
    sender.send(&message_frame("bob", "m1")).await;
    server
        .relay
        .wait_until(|relay| relay.sessions("bob").iter().any(|s| !s.delivered.lock().is_empty()))
        .await;
    // The server has written the message, but the test client sends its acknowledging Pong only
    // when it reads, which happens during the drain. The drain must wait for that Pong.
    let ((), code) =
        tokio::join!(server.inner().close_connections(Duration::ZERO), recipient.wait_for_close());
    assert_eq!(code, 1012);
    assert_eq!(server.relay.pending("bob"), 0);
}

#[tokio::test]
async fn draining_server_serves_requests_with_connection_close() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let poll = get("/api/v1/messages/receive/bob?wait=60").bearer(&bob).send(server.address);
    let poll = tokio::spawn(poll);
    server.relay.wait_until(|relay| relay.polls_started.load(Ordering::SeqCst) == 1).await;
    server.inner().start_drain();
    let polled = with_timeout(poll).await.unwrap();
    assert_eq!((polled.status, polled.json()), (200, json!([])));
    assert_eq!(polled.header("connection"), Some("close"));
    // A long poll that starts during the drain still waits briefly. Otherwise, a client that polls
    // again at once would send requests in a tight loop.
    let poll = || get("/api/v1/messages/receive/bob?wait=60").bearer(&bob).send(server.address);
    let start = tokio::time::Instant::now();
    assert_eq!(with_timeout(poll()).await.json(), json!([]));
    assert!(
        start.elapsed() >= Duration::from_secs(1),
        "the long poll returned too early, after {:?}",
        start.elapsed()
    );
    let sent = post(SEND, &message_frame("bob", "m1")).bearer(&alice).send(server.address).await;
    assert_eq!((sent.status, sent.header("connection")), (202, Some("close")));
    assert_eq!(with_timeout(poll()).await.json()[0]["message_id"], "m1");
    let events = get("/api/v1/messages/stream").bearer(&bob).send(server.address).await.text();
    assert!(
        events.contains(r#""m1""#),
        "the event stream should deliver pending messages before it ends"
    );
    let status = get("/api/v1/gateway/status").send(server.address).await;
    assert_eq!(status.json()["status"], "draining");
    // While the server is draining, it still accepts a new WebSocket connection and a message sent
    // on that connection.
    let mut ws = WsClient::open(server.address, &alice).await;
    ws.send(&message_frame("bob", "m2")).await;
    assert_eq!(ws.next_json().await["type"], "accepted");
    server.inner().cancel_drain();
    let sent = post(SEND, &message_frame("bob", "m3")).bearer(&alice).send(server.address).await;
    assert_eq!((sent.status, sent.header("connection")), (202, None));
    server.stop().await;
}

#[tokio::test]
async fn cut_off_node_ends_websockets_long_polls_and_event_streams() {
    let server = start_server();
    let (alice, bob) = (server.relay.device("alice"), server.relay.device("bob"));
    let mut ws = WsClient::open(server.address, &alice).await;
    let poll = || get("/api/v1/messages/receive/bob?wait=60").bearer(&bob).send(server.address);
    let running = tokio::spawn(poll());
    server.relay.wait_until(|relay| relay.polls_started.load(Ordering::SeqCst) == 1).await;
    server.relay.set_connectivity(Connectivity::CutOff);
    assert_eq!(ws.wait_for_close().await, 1012);
    for polled in [with_timeout(running).await.unwrap(), with_timeout(poll()).await] {
        assert_eq!((polled.status, polled.header("connection")), (503, Some("close")));
    }
    let stream = get("/api/v1/messages/stream").bearer(&bob).send(server.address).await;
    assert_eq!(stream.status, 200);
    assert_eq!(get("/api/v1/gateway/status").send(server.address).await.status, 200);

    server.relay.set_connectivity(Connectivity::Connected);
    let mut ws = WsClient::open(server.address, &alice).await;
    ws.send(&message_frame("bob", "m1")).await;
    assert_eq!(ws.next_json().await["type"], "accepted");
}
