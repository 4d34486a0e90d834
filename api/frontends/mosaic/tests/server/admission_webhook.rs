//! Tests for the admission webhook, against a small HTTP server on the loopback address.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use futures_util::future::join_all;
use heliograph_mosaic::{AdmissionWebhookConfig, FailurePolicy, MosaicConfig, WebhookSecret};
use heliograph_mosaic_wire::{Kind, Record, RecordDraft, ResultCode, Tag};
use ring::hmac;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{
    DIRECT_MESSAGE, TestNode,
    blobs::{PICTURE, upload_picture},
    draft, get,
    subkeys::schedule,
    submit, user_key, with_timeout,
    withdraw::withdraw,
};

const SECRET: [u8; 32] = [5; 32];
const ACCEPT: (u16, &str) = (200, r#"{"action": "accept"}"#);
const REJECT: (u16, &str) = (200, r#"{"action": "reject", "note": "spam"}"#);
/// A timeout that no test reaches.
const LONG: Duration = Duration::from_secs(60);

async fn start(on_failure: FailurePolicy, timeout: Duration) -> (TestNode, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let admission_webhook = Some(AdmissionWebhookConfig {
        url: format!("http://{}/admit", listener.local_addr().unwrap()).parse().unwrap(),
        secret: WebhookSecret::from_text(&format!("whsec_{}\n", STANDARD.encode(SECRET))).unwrap(),
        timeout,
        on_failure,
    });
    (TestNode::start_with(|config| MosaicConfig { admission_webhook, ..config }).await, listener)
}

/// Receives one request, verifies its signature and returns its body.
async fn receive(listener: &TcpListener) -> (TcpStream, Value) {
    let mut stream = BufReader::new(with_timeout(listener.accept()).await.unwrap().0);
    let (mut headers, mut line) = (BTreeMap::new(), String::new());
    while stream.read_line(&mut line).await.unwrap() > 2 {
        headers.extend(
            line.trim().split_once(": ").map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        line.clear();
    }
    let mut body = vec![0; headers["content-length"].parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    let prefix = format!("{}.{}.", headers["webhook-id"], headers["webhook-timestamp"]);
    let signature = STANDARD.decode(headers["webhook-signature"].strip_prefix("v1,").unwrap());
    let key = hmac::Key::new(hmac::HMAC_SHA256, &SECRET);
    hmac::verify(&key, &[prefix.as_bytes(), &body].concat(), &signature.unwrap()).unwrap();
    (stream.into_inner(), serde_json::from_slice(&body).unwrap())
}

async fn respond(mut stream: TcpStream, (status, body): (u16, &str)) {
    let response = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.unwrap();
}

/// Responds to one request and returns its body.
async fn serve(listener: &TcpListener, response: (u16, &str)) -> Value {
    let (stream, body) = receive(listener).await;
    respond(stream, response).await;
    body
}

fn post() -> Record {
    draft(&user_key(1), 1, b"hello").sign(&user_key(1)).unwrap()
}

#[tokio::test]
async fn webhook_decides_on_records_and_blobs_and_sees_only_public_content() {
    let ((node, webhook), author) = (start(FailurePolicy::Accept, LONG).await, user_key(1));
    let (connection, post) = (node.connect(Some(&author)).await, post());
    let (outcome, request) = tokio::join!(submit(&connection, &post), serve(&webhook, REJECT));
    assert_eq!(outcome, ResultCode::UNAUTHORIZED);
    assert_eq!(get(&connection, &[post.id()]).await.1, ResultCode::NOT_FOUND);
    let key = author.public_key().to_string();
    let expected = json!({
        "type": "record", "id": post.id().to_string(), "kind": "000000010001001c",
        "author": key, "signer": key, "client_key": key, "bytes": post.bytes().len(),
        "text": "hello", "record": STANDARD.encode(post.bytes()),
    });
    assert_eq!(request, expected);

    let (kind, tags) = (Kind(DIRECT_MESSAGE.0 | 0x10), &Tag::notify(&author.public_key()));
    let private = RecordDraft { kind, tags, ..draft(&author, 1, b"secret") }.sign(&author).unwrap();
    let (outcome, request) = tokio::join!(submit(&connection, &private), serve(&webhook, ACCEPT));
    assert_eq!(outcome, ResultCode::ACCEPTED);
    assert!(request["text"].is_null() && request["record"].is_null(), "{request}");
    // The webhook is not asked about a withdrawal, so nothing needs to respond here.
    assert_eq!(withdraw(&connection, &author, &[private.id()]).await, ResultCode::ACCEPTED);

    for (response, expected) in [(REJECT, ResultCode::UNAUTHORIZED), (ACCEPT, ResultCode::ACCEPTED)]
    {
        let (outcome, request) =
            tokio::join!(upload_picture(&node, None, PICTURE), serve(&webhook, response));
        assert_eq!(outcome, expected);
        assert_eq!(request["hash"], blake3::hash(PICTURE).to_string());
    }
}

/// A malformed response must not affect later submissions.
/// <https://github.com/hoytech/strfry/issues/112>
#[tokio::test]
async fn failing_webhook_follows_the_failure_policy_and_recovers() {
    for (on_failure, expected) in [
        (FailurePolicy::Reject, ResultCode::TEMPORARY_ERROR),
        (FailurePolicy::Accept, ResultCode::ACCEPTED),
    ] {
        let (node, webhook) = start(on_failure, LONG).await;
        let connection = node.connect(None).await;
        for (response, expected) in [
            ((500, ACCEPT.1), expected),
            ((200, "yes"), expected),
            ((200, r#"{"action": "maybe"}"#), expected),
            (REJECT, ResultCode::UNAUTHORIZED),
            (ACCEPT, ResultCode::ACCEPTED),
        ] {
            let post = post();
            let (outcome, _) = tokio::join!(submit(&connection, &post), serve(&webhook, response));
            assert_eq!(outcome, expected, "{response:?}");
        }

        let (node, _hanging) = start(on_failure, Duration::from_millis(50)).await;
        let (connection, posts) = (node.connect(None).await, [(); 10].map(|()| post()));
        assert_eq!(submit(&connection, &post()).await, expected);
        let outcomes = join_all(posts.iter().map(|post| submit(&connection, post))).await;
        assert_eq!(outcomes, [expected; 10]);
    }
}

#[tokio::test]
async fn submissions_beyond_the_concurrency_limit_wait_and_are_still_checked() {
    let (node, webhook) = start(FailurePolicy::Accept, LONG).await;
    let (connection, posts) = (node.connect(None).await, [(); 6].map(|()| post()));
    let slow_webhook = async {
        let open = join_all([(); 4].map(|()| receive(&webhook))).await;
        assert!(timeout(Duration::from_millis(100), webhook.accept()).await.is_err());
        join_all(open.into_iter().map(|(stream, _)| respond(stream, REJECT))).await;
        join_all([(); 2].map(|()| serve(&webhook, REJECT))).await;
    };
    let submissions = join_all(posts.iter().map(|post| submit(&connection, post)));
    assert_eq!(tokio::join!(submissions, slow_webhook).0, [ResultCode::UNAUTHORIZED; 6]);
}

#[tokio::test]
async fn webhook_sees_a_subkey_only_after_the_author_has_authorized_it() {
    let (node, webhook) = start(FailurePolicy::Reject, LONG).await;
    let (connection, author, subkey) = (node.connect(None).await, user_key(1), user_key(2));
    let post = draft(&author, 1, b"spam").sign(&subkey).unwrap();
    tokio::select! {
        outcome = submit(&connection, &post) => assert_eq!(outcome, ResultCode::UNAUTHORIZED),
        _ = webhook.accept() => panic!("the webhook should not see a forged author"),
    }
    for record in [schedule(&author, 1, (0, 0), &subkey), post] {
        let (outcome, _) = tokio::join!(submit(&connection, &record), serve(&webhook, ACCEPT));
        assert_eq!(outcome, ResultCode::ACCEPTED);
    }
}
