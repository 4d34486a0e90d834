//! Photos, videos, documents: from one phone to another.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_contracts::ApiKey;
use serde_json::{Value, json};

use super::support::{
    Rig,
    http::{Response, get, post, request},
    within,
};

const SEND: &str = "/api/v1/files/send";
const CHUNK: &str = "/api/v1/files/chunk";

/// So many bytes, of which no two pieces are alike.
fn content(bytes: usize) -> Vec<u8> {
    (0..bytes as u32).flat_map(|number| number.to_le_bytes()).take(bytes).collect()
}

fn file(data: &[u8]) -> Value {
    json!({
        "recipient_id": "bob",
        "message_id": "m",
        "file_name": "das Meer.jpg",
        "mime_type": "image/jpeg",
        "file_data": STANDARD.encode(data),
    })
}

fn chunk(index: usize, total: usize, data: &[u8]) -> Value {
    json!({
        "message_id": "video",
        "chunk_index": index,
        "total_chunks": total,
        "is_last": index + 1 == total,
        "chunk_data": STANDARD.encode(data),
    })
}

async fn received(rig: &Rig, key: &ApiKey) -> Vec<Value> {
    let received = get("/api/v1/messages/receive/bob").key(key).send(rig.address).await;
    received.json().as_array().unwrap().clone()
}

/// Fetches a file as a client does that knows nothing but its address.
async fn fetch(rig: &Rig, key: &ApiKey, url: &str, range: &str) -> Response {
    let path = url.strip_prefix("http://gateway.test").expect("the address that the client used");
    let request = request("GET", path).header("x-mosa-timestamp", "").header("accept", "image/*");
    request.header("range", range).key(key).send(rig.address).await
}

#[tokio::test]
async fn a_photo_reaches_whom_it_is_for_and_nobody_else() {
    let rig = Rig::start();
    let [alice, bob, carol] = ["alice", "bob", "carol"].map(|name| rig.relay.device(name));
    let data = content(3 << 20);
    let sent = post(SEND, &file(&data)).key(&alice).send(rig.address).await;
    assert_eq!(sent.status, 202, "{sent:?}");
    assert_eq!((&sent.json()["status"], sent.json().get("duplicate")), (&json!("queued"), None));
    let again = post(SEND, &file(&data)).key(&alice).send(rig.address).await;
    assert_eq!(again.json()["duplicate"], true);
    let other = post(SEND, &file(b"another")).key(&alice).send(rig.address).await;
    assert_eq!((other.status, other.problem().as_str()), (409, "message_conflict"));

    let messages = received(&rig, &bob).await;
    assert_eq!(messages.len(), 1, "{messages:?}");
    let told = &messages[0];
    assert_eq!((&told["type"], &told["upload_id"]), (&json!("file"), &json!("m")));
    assert_eq!((&told["sender_id"], &told["size"]), (&json!("alice"), &json!(3 << 20)));
    assert_eq!(told["file_name"], "das Meer.jpg");
    let url = told["url"].as_str().unwrap();
    assert!(url.ends_with(told["file_id"].as_str().unwrap()));

    let whole = fetch(&rig, &bob, url, "").await;
    assert_eq!((whole.status, whole.header("content-type")), (200, Some("image/jpeg")));
    assert!(whole.body == data);
    let name = "attachment; filename*=UTF-8''das%20Meer%2Ejpg";
    assert_eq!(whole.header("content-disposition"), Some(name));
    let path = url.strip_prefix("http://gateway.test").unwrap();
    let known = request("GET", path).header("if-none-match", whole.header("etag").unwrap());
    assert_eq!(known.key(&bob).send(rig.address).await.status, 304);
    let head = request("HEAD", path).key(&bob).text(rig.address).await;
    assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");
    assert!(head.contains("content-length: 3145728\r\n"), "{head}");
    // Who was cut off goes on.
    let rest = fetch(&rig, &alice, url, "bytes=1500000-").await;
    assert_eq!((rest.status, rest.body == data[1_500_000..]), (206, true));
    assert_eq!(rest.header("content-range"), Some("bytes 1500000-3145727/3145728"));
    let behind = fetch(&rig, &bob, url, "bytes=3145728-").await;
    assert_eq!((behind.status, behind.problem().as_str()), (416, "range_not_there"));
    assert_eq!(behind.header("content-range"), Some("bytes */3145728"));
    for (key, url) in [(&carol, url), (&bob, "http://gateway.test/api/v1/files/x")] {
        assert_eq!(fetch(&rig, key, url, "").await.problem(), "not_found");
    }
    let stranger = request("GET", url.strip_prefix("http://gateway.test").unwrap());
    assert_eq!(stranger.send(rig.address).await.problem(), "token_missing");
}

#[tokio::test]
async fn chunks_come_out_of_order_twice_and_at_once() {
    let rig = Rig::start();
    let [alice, bob] = ["alice", "bob"].map(|name| rig.relay.device(name));
    let data = content(2_500_000);
    let chunks: Vec<&[u8]> = data.chunks(700_000).collect();
    let send = async |index: usize, recipient: Option<&str>| {
        let mut body = chunk(index, chunks.len(), chunks[index]);
        if let Some(recipient) = recipient {
            body["recipient_id"] = recipient.into();
        }
        post(CHUNK, &body).key(&alice).send(rig.address).await
    };
    let last = send(3, None).await;
    assert_eq!((last.status, last.problem().as_str()), (409, "chunks_missing"));
    assert_eq!(last.json()["missing"], json!([0, 1, 2]));
    let (first, same, third) = tokio::join!(send(0, Some("bob")), send(0, None), send(2, None));
    assert_eq!((first.status, same.status, third.status), (200, 200, 200), "{first:?} {same:?}");
    assert!(received(&rig, &bob).await.is_empty());
    let whole = send(1, None).await.json();
    assert_eq!((&whole["complete"], &whole["received_chunks"]), (&json!(true), &json!(4)));
    assert_eq!(send(3, None).await.status, 200, "who repeats it now is told that all is well");

    let messages = received(&rig, &bob).await;
    assert_eq!(messages.len(), 1);
    assert_eq!(
        (&messages[0]["upload_id"], &messages[0]["size"]),
        (&json!("video"), &json!(2_500_000))
    );
    assert!(fetch(&rig, &bob, messages[0]["url"].as_str().unwrap(), "").await.body == data);
}

#[tokio::test]
async fn each_wrong_field_is_named() {
    let rig = Rig::start();
    let alice = rig.relay.device("alice");
    let empty = post(SEND, &json!({})).key(&alice).send(rig.address).await;
    assert_eq!(empty.fields(), ["recipient_id", "message_id", "file_data"]);
    let wrong = json!({
        "total_chunks": 3, "chunk_index": 4, "message_id": "m", "chunk_data": "?", "is_last": "yes"
    });
    let wrong = post(CHUNK, &wrong).key(&alice).send(rig.address).await;
    assert_eq!(wrong.fields(), ["chunk_index", "is_last", "chunk_data"]);
    let large = post(SEND, &file(&vec![0; (5 << 20) + 1])).key(&alice).send(rig.address).await;
    assert_eq!((large.status, large.problem().as_str()), (413, "content_too_large"));
    let larger = post(SEND, &file(&vec![0; 6 << 20])).key(&alice).send(rig.address).await;
    assert_eq!((larger.status, larger.problem().as_str()), (413, "body_too_large"));
}

#[tokio::test]
async fn fields_that_the_gateway_does_not_know_reach_the_recipient() {
    let rig = Rig::start();
    let bob = rig.relay.device("bob");
    let message = json!({
        "recipient_id": "bob", "message_id": "m", "content": "aGk=", "timestamp": 7,
        "seconds": 12.5, "shape": { "as": ["voice"] }, "type": "file", "file_id": "forged",
    });
    let sent = post("/api/v1/messages/send", &message).key(&bob).send(rig.address).await;
    assert_eq!(sent.status, 202);
    let told = &received(&rig, &bob).await[0];
    assert_eq!((&told["type"], &told["content"]), (&json!("message"), &json!("aGk=")));
    assert_eq!((&told["seconds"], &told["shape"]), (&message["seconds"], &message["shape"]));
    assert!(told.get("file_id").is_none() && told["timestamp"] != 7);
}

async fn status(rig: &Rig, key: &ApiKey, method: &str, id: &str) -> Response {
    let path = match method {
        "GET" => format!("/api/v1/messages/{id}/status?recipient_id=bob"),
        _ => format!("/api/v1/messages/{id}?recipient_id=bob"),
    };
    request(method, &path).key(key).send(rig.address).await
}

#[tokio::test]
async fn a_sender_follows_a_file_by_its_own_id_and_takes_it_back() {
    let rig = Rig::start();
    let [alice, bob] = ["alice", "bob"].map(|name| rig.relay.device(name));
    let mut photo = file(b"the sea");
    photo["receipt"] = true.into();
    let sent = post(SEND, &photo).key(&alice).send(rig.address).await.json();
    let by_id = sent["file_id"].as_str().unwrap();
    for id in ["m", by_id] {
        assert_eq!(status(&rig, &alice, "GET", id).await.json()["status"], "queued", "{id}");
        assert_eq!(status(&rig, &bob, "GET", id).await.problem(), "message_unknown");
    }
    let told = received(&rig, &bob).await;
    let ids = json!({ "message_ids": [told[0]["message_id"]] });
    post("/api/v1/messages/acknowledge", &ids).key(&bob).send(rig.address).await;
    assert_eq!(status(&rig, &alice, "GET", "m").await.json()["status"], "acknowledged");
    assert_eq!(status(&rig, &alice, "DELETE", "m").await.json()["status"], "acknowledged");
    let url = told[0]["url"].as_str().unwrap();
    assert_eq!(fetch(&rig, &bob, url, "").await.body, b"the sea", "what they have they keep");
    let receipts = get("/api/v1/messages/receive/alice").key(&alice).send(rig.address).await.json();
    assert_eq!(
        (&receipts[0]["type"], &receipts[0]["receipt_for"]),
        (&json!("receipt"), &json!("m"))
    );

    // One that bob has not heard of, and one that is not whole.
    photo["message_id"] = "n".into();
    post(SEND, &photo).key(&alice).send(rig.address).await;
    let mut part = chunk(0, 2, b"half a film");
    part["recipient_id"] = "bob".into();
    assert_eq!(post(CHUNK, &part).key(&alice).send(rig.address).await.status, 200);
    for id in ["n", "video"] {
        let taken = status(&rig, &alice, "DELETE", id).await;
        assert_eq!(taken.json()["status"], "cancelled", "{id}: {taken:?}");
    }
    assert_eq!(received(&rig, &bob).await.len(), 0);
    assert_eq!(post(SEND, &photo).key(&alice).send(rig.address).await.problem(), "file_gone");
    assert_eq!(post(CHUNK, &part).key(&alice).send(rig.address).await.problem(), "file_gone");
    assert_eq!(status(&rig, &alice, "DELETE", "nothing").await.problem(), "message_unknown");
}

#[tokio::test]
async fn a_banned_device_leaves_no_files() {
    let rig = Rig::start();
    let [alice, bob] = ["alice", "bob"].map(|name| rig.relay.device(name));
    post(SEND, &file(b"spam")).key(&alice).send(rig.address).await;
    let url = received(&rig, &bob).await[0]["url"].as_str().unwrap().to_owned();
    assert_eq!(fetch(&rig, &bob, &url, "").await.status, 200);
    let ban = json!({ "device": "alice", "banned": true });
    let banned = post("/admin/v1/devices/ban", &ban).send(rig.operators()).await.json();
    assert_eq!((&banned["dropped"], &banned["dropped_files"]), (&json!(1), &json!(1)));
    within(async {
        while fetch(&rig, &bob, &url, "").await.status != 404 {
            tokio::task::yield_now().await;
        }
    })
    .await;
}
