//! Tests for the server-sent events stream, the fallback for networks that block WebSockets.

use heliograph_cluster_api::ApiKey;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::TcpStream,
};

use crate::support::{
    TestServer,
    http::{get, post, raw, request},
    start_server, with_timeout,
    ws::WsClient,
};

/// A client of an open server-sent events stream.
struct SseClient(BufReader<TcpStream>);

impl SseClient {
    async fn open(server: &TestServer, key: &ApiKey, last_event_id: &str) -> Self {
        let request = request("GET", "/api/v1/messages/stream").header("x-mosa-timestamp", "");
        let request = request.header("last-event-id", last_event_id).bearer(key);
        let mut stream = raw::send(server.address, request.to_bytes()).await;
        raw::read_response(&mut stream).await.unwrap().expect_status(200);
        Self(BufReader::new(stream))
    }

    /// Returns the next line, or `None` at the end of the stream.
    async fn next_line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = with_timeout(self.0.read_line(&mut line)).await.unwrap();
        (read > 0).then(|| line.trim_end().to_owned())
    }

    /// Returns the id and JSON data of the next event.
    async fn next_event(&mut self) -> (String, Value) {
        let mut id = String::new();
        loop {
            let line = self.next_line().await.expect("the event stream should stay open");
            if let Some(value) = line.strip_prefix("id: ") {
                id = value.to_owned();
            }
            if let Some(data) = line.strip_prefix("data: ") {
                return (id, serde_json::from_str(data).unwrap());
            }
        }
    }
}

/// Returns the sequence numbers in an event id, without the leading timestamp.
fn seqs(id: &str) -> &str {
    id.split_once('.').unwrap().1
}

async fn send(server: &TestServer, key: &ApiKey, id: &str, priority: &str) {
    let message =
        json!({ "recipient_id": "bob", "message_id": id, "content": "aGk=", "priority": priority });
    let sent = post("/api/v1/messages/send", &message).bearer(key).send(server.address).await;
    assert_eq!(sent.status, 202);
}

#[tokio::test]
async fn stream_resumes_after_last_event_id() {
    let server = start_server();
    let bob = server.relay.device("bob");
    send(&server, &bob, "first", "normal").await;
    let mut events = SseClient::open(&server, &bob, "").await;
    let (id, message) = events.next_event().await;
    assert_eq!((seqs(&id), &message["message_id"]), ("0.1.0.0", &json!("first")));
    send(&server, &bob, "second", "urgent").await;
    let (id, message) = events.next_event().await;
    assert_eq!((seqs(&id), &message["message_id"]), ("0.1.0.1", &json!("second")));
    drop(events);
    send(&server, &bob, "third", "low").await;
    let mut events = SseClient::open(&server, &bob, &id).await;
    assert_eq!(
        events.next_event().await.1["message_id"],
        "third",
        "the stream should resume after the last event id"
    );
    assert_eq!(server.relay.pending("bob"), 3, "resuming a stream should not acknowledge messages");
    server.shutdown.cancel();
    while events.next_line().await.is_some() {}
}

#[tokio::test]
async fn long_poll_and_stream_share_cursor_format() {
    let server = start_server();
    let bob = server.relay.device("bob");
    let poll = async |after: &str, wait: u8, expected: &[&str]| {
        let path = format!("/api/v1/messages/receive/bob?limit=2&wait={wait}&after={after}");
        let received = get(&path).bearer(&bob).send(server.address).await.json();
        let received = received.as_array().unwrap();
        assert_eq!(
            received.iter().map(|message| &message["message_id"]).collect::<Vec<_>>(),
            expected
        );
        received.last().map_or(after, |last| last["mailbox_cursor"].as_str().unwrap()).to_owned()
    };
    for id in ["1", "2", "3"] {
        send(&server, &bob, id, "normal").await;
    }
    poll("0.0.0.0.0", 0, &["1", "2"]).await;
    let (cursor, _) = SseClient::open(&server, &bob, "").await.next_event().await;
    let cursor = poll(&cursor, 0, &["2"]).await;
    let cursor = poll(&cursor, 0, &["3"]).await;
    let send_later = async {
        // Make a request that returns at once, so that the concurrent long poll has time to start
        // waiting before the message is sent.
        poll(&cursor, 0, &[]).await;
        send(&server, &bob, "4", "urgent").await;
    };
    let (cursor, ()) = tokio::join!(poll(&cursor, 50, &["4"]), send_later);
    send(&server, &bob, "5", "low").await;
    poll(&cursor, 0, &["5"]).await;
    assert_eq!(
        SseClient::open(&server, &bob, &cursor).await.next_event().await.1["message_id"],
        "5"
    );
}

#[tokio::test]
async fn line_breaks_in_forwarded_fields_do_not_split_an_event() {
    let server = start_server();
    let bob = server.relay.device("bob");
    let mut events = SseClient::open(&server, &bob, "").await;
    let mut alice = WsClient::open(server.address, &server.relay.device("alice")).await;
    for kind in ["message", "video_signal"] {
        let extra = json!({"lines": ["a\nb", 2]});
        let frame = json!({"type": kind, "recipient_id": "bob", "content": "aGk=", "extra": extra});
        alice.send_raw(format!("{frame:#}").replace('\n', "\r\n").into()).await;
        let (_, event) = events.next_event().await;
        assert_eq!((&event["type"], &event["extra"]), (&json!(kind), &extra));
    }
}
