//! The live feed where no WebSocket gets through.

use heliograph_contracts::ApiKey;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use super::support::{
    Rig,
    http::{get, post, request},
    within,
    ws::Ws,
};

/// An open feed.
struct Feed(BufReader<TcpStream>);

impl Feed {
    async fn open(rig: &Rig, key: &ApiKey, last: &str) -> Self {
        let mut stream = TcpStream::connect(rig.address).await.unwrap();
        let request = request("GET", "/api/v1/messages/stream").header("x-mosa-timestamp", "");
        let request = request.header("last-event-id", last).key(key);
        stream.write_all(&request.bytes()).await.unwrap();
        let mut feed = Self(BufReader::new(stream));
        assert_eq!(feed.line().await.as_deref(), Some("HTTP/1.1 200 OK"));
        while feed.line().await.is_some_and(|line| !line.is_empty()) {}
        feed
    }

    /// `None` at its end.
    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        let read = within(self.0.read_line(&mut line)).await.unwrap();
        (read > 0).then(|| line.trim_end().to_owned())
    }

    /// The next event: its id, and what it says.
    async fn event(&mut self) -> (String, Value) {
        let mut id = String::new();
        loop {
            let line = self.line().await.expect("the feed goes on");
            if let Some(said) = line.strip_prefix("id: ") {
                id = said.to_owned();
            }
            if let Some(data) = line.strip_prefix("data: ") {
                return (id, serde_json::from_str(data).unwrap());
            }
        }
    }
}

/// Of an event's id, without the time.
fn numbers(id: &str) -> &str {
    id.split_once('.').unwrap().1
}

async fn send(rig: &Rig, key: &ApiKey, id: &str, priority: &str) {
    let message =
        json!({ "recipient_id": "bob", "message_id": id, "content": "aGk=", "priority": priority });
    let sent = post("/api/v1/messages/send", &message).key(key).send(rig.address).await;
    assert_eq!(sent.status, 202);
}

#[tokio::test]
async fn who_was_cut_off_goes_on_behind_the_last_event() {
    let rig = Rig::start();
    let bob = rig.relay.device("bob");
    send(&rig, &bob, "first", "normal").await;
    let mut feed = Feed::open(&rig, &bob, "").await;
    let (id, message) = feed.event().await;
    assert_eq!((numbers(&id), &message["message_id"]), ("0.1.0.0", &json!("first")));
    send(&rig, &bob, "second", "urgent").await;
    let (id, message) = feed.event().await;
    assert_eq!((numbers(&id), &message["message_id"]), ("0.1.0.1", &json!("second")));
    drop(feed);
    send(&rig, &bob, "third", "low").await;
    let mut feed = Feed::open(&rig, &bob, &id).await;
    assert_eq!(feed.event().await.1["message_id"], "third", "the others came before");
    assert_eq!(rig.relay.pending("bob"), 3, "nothing is acknowledged by that");
    rig.shutdown.cancel();
    while feed.line().await.is_some() {}
}

#[tokio::test]
async fn a_long_poll_goes_on_from_the_same_cursor() {
    let rig = Rig::start();
    let bob = rig.relay.device("bob");
    let poll = async |after: &str, wait: u8, expected: &[&str]| {
        let path = format!("/api/v1/messages/receive/bob?limit=2&wait={wait}&after={after}");
        let got = get(&path).key(&bob).send(rig.address).await.json();
        let got = got.as_array().unwrap();
        assert_eq!(got.iter().map(|one| &one["message_id"]).collect::<Vec<_>>(), expected);
        got.last().map_or(after, |last| last["mailbox_cursor"].as_str().unwrap()).to_owned()
    };
    for id in ["1", "2", "3"] {
        send(&rig, &bob, id, "normal").await;
    }
    poll("0.0.0.0.0", 0, &["1", "2"]).await;
    let (cursor, _) = Feed::open(&rig, &bob, "").await.event().await;
    let cursor = poll(&cursor, 0, &["2"]).await;
    let cursor = poll(&cursor, 0, &["3"]).await;
    let later = async {
        // By then the other one waits.
        poll(&cursor, 0, &[]).await;
        send(&rig, &bob, "4", "urgent").await;
    };
    let (cursor, ()) = tokio::join!(poll(&cursor, 50, &["4"]), later);
    send(&rig, &bob, "5", "low").await;
    poll(&cursor, 0, &["5"]).await;
    assert_eq!(Feed::open(&rig, &bob, &cursor).await.event().await.1["message_id"], "5");
}

#[tokio::test]
async fn line_breaks_in_forwarded_fields_do_not_split_an_event() {
    let rig = Rig::start();
    let bob = rig.relay.device("bob");
    let mut feed = Feed::open(&rig, &bob, "").await;
    let mut alice = Ws::open(rig.address, &rig.relay.device("alice")).await;
    for kind in ["message", "video_signal"] {
        let extra = json!({"lines": ["a\nb", 2]});
        let frame = json!({"type": kind, "recipient_id": "bob", "content": "aGk=", "extra": extra});
        alice.raw(format!("{frame:#}").replace('\n', "\r\n").into()).await;
        let (_, event) = feed.event().await;
        assert_eq!((&event["type"], &event["extra"]), (&json!(kind), &extra));
    }
}
