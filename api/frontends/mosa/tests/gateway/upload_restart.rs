//! Tests for uploads that are interrupted, restarted or cancelled.

use heliograph_cluster_api::ApiKey;
use heliograph_testkit::eventually;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use super::{
    files::{CHUNK, SEND, chunk, download, file, receive_messages, status_request},
    support::{
        TEST_TIMEOUT, TestServer,
        http::{Request, post, raw, read_response, request},
        start_server, unix_seconds,
    },
};

/// One attempt to upload the file.
#[derive(Clone, Copy)]
struct Attempt {
    /// The first byte of each chunk. The second byte is the chunk's index.
    label: u8,
    total_chunks: usize,
    /// The client's clock during the attempt, in seconds since the start of the test.
    second: u64,
}

const A: Attempt = Attempt { label: b'a', total_chunks: 3, second: 0 };
const B: Attempt = Attempt { label: b'b', total_chunks: 3, second: 30 };

impl Attempt {
    fn content(self) -> Vec<u8> {
        (0..self.total_chunks).flat_map(|index| [self.label, index as u8]).collect()
    }
}

struct Fixture {
    server: TestServer,
    alice: ApiKey,
    bob: ApiKey,
    /// Start of the test on the client's clock, which is a minute behind the server's.
    start: u64,
}

impl Fixture {
    fn new() -> Self {
        let server = start_server();
        let [alice, bob] = ["alice", "bob"].map(|name| server.relay.device(name));
        Self { server, alice, bob, start: unix_seconds() - 60 }
    }

    fn request(&self, attempt: Attempt, index: usize) -> Request {
        let mut body = chunk(index, attempt.total_chunks, &[attempt.label, index as u8]);
        body["recipient_id"] = "bob".into();
        let timestamp = (self.start + attempt.second).to_string();
        post(CHUNK, &body).header("x-mosa-timestamp", &timestamp).bearer(&self.alice)
    }

    /// Sends a chunk, and returns "ok" or the error code.
    async fn send(&self, attempt: Attempt, index: usize) -> String {
        let response = self.request(attempt, index).send(self.server.address).await;
        if response.status == 200 { "ok".into() } else { response.problem_code() }
    }

    async fn send_all(&self, attempt: Attempt, indexes: impl IntoIterator<Item = usize>) {
        for index in indexes {
            assert_eq!(self.send(attempt, index).await, "ok", "chunk {index}");
        }
    }

    /// Returns the contents of all files that were announced to bob.
    async fn received(&self) -> Vec<Vec<u8>> {
        let mut files = Vec::new();
        for message in receive_messages(&self.server, &self.bob).await {
            let Some(url) = message["url"].as_str() else { continue };
            files.push(download(&self.server, &self.bob, url, "").await.body);
        }
        files
    }
}

#[tokio::test]
async fn upload_starts_over_with_new_encryption_or_smaller_chunks() {
    for total_chunks in [3, 6, 2, 1] {
        let (fixture, second) = (Fixture::new(), Attempt { total_chunks, ..B });
        fixture.send_all(A, [0, 1]).await;
        fixture.send_all(second, 0..total_chunks).await;
        assert_eq!(fixture.received().await, [second.content()]);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn late_chunk_of_first_attempt_never_reaches_the_file() {
    // The first attempt stored `stored` chunks. Its chunk `late` arrives after `position` chunks of
    // the second attempt.
    for (total_chunks, stored) in [3, 5].into_iter().flat_map(|total| [0, 1, 2].map(|n| (total, n)))
    {
        for (late, position) in (0..=stored).flat_map(|late| [1, 2].map(|at| (late, at))) {
            let (fixture, second) = (Fixture::new(), Attempt { total_chunks, ..B });
            fixture.send_all(A, 0..stored).await;
            fixture.send_all(second, 0..position).await;
            assert_eq!(fixture.send(A, late).await, "upload_superseded");
            fixture.send_all(second, position..total_chunks).await;
            assert_eq!(fixture.received().await, [second.content()]);
        }
    }
}

#[tokio::test]
async fn late_chunk_with_current_timestamp_is_not_stored_out_of_order() {
    for (total_chunks, code) in [(3, "chunks_missing"), (5, "upload_superseded")] {
        let (fixture, second) = (Fixture::new(), Attempt { total_chunks, ..B });
        fixture.send_all(A, [0, 1]).await;
        fixture.send_all(second, [0]).await;
        assert_eq!(fixture.send(Attempt { second: 31, ..A }, 2).await, code);
        fixture.send_all(second, 1..total_chunks).await;
        assert_eq!(fixture.received().await, [second.content()]);
    }
}

#[tokio::test]
async fn restart_with_a_later_chunk_reports_all_chunks_as_missing() {
    let fixture = Fixture::new();
    fixture.send_all(A, [0, 1]).await;
    let response = fixture.request(B, 1).send(fixture.server.address).await;
    assert_eq!(response.json()["missing"], json!([0, 1, 2]));
    fixture.send_all(B, 0..3).await;
    assert_eq!(fixture.received().await, [B.content()]);
}

#[tokio::test]
async fn restart_with_other_chunk_size_accepts_concurrent_chunks() {
    let (fixture, second) = (Fixture::new(), Attempt { total_chunks: 5, ..B });
    fixture.send_all(A, [0, 1]).await;
    let results = futures_util::future::join_all([3, 1, 0, 2].map(|i| fixture.send(second, i)));
    assert_eq!(results.await, ["ok"; 4]);
    fixture.send_all(second, [4]).await;
    assert_eq!(fixture.received().await, [second.content()]);
}

#[tokio::test]
async fn announced_file_cannot_be_replaced() {
    let fixture = Fixture::new();
    fixture.send_all(A, 0..3).await;
    assert_eq!(fixture.send(B, 0).await, "message_conflict");
    assert_eq!(fixture.received().await, [A.content()]);
}

/// A stock client names the recipient in a message that follows the upload. If the response to its
/// last chunk is lost, it starts over although the file is complete.
#[tokio::test]
async fn complete_file_without_recipient_can_be_replaced() {
    let Fixture { server, alice, bob, .. } = &Fixture::new();
    for data in [b"old", b"new"] {
        for index in 0..2 {
            let response = post(CHUNK, &chunk(index, 2, data)).bearer(alice).send(server.address);
            assert_eq!(response.await.json()["complete"], index == 1);
        }
    }
    let message = json!({ "recipient_id": "bob", "message_id": "video", "content": "aGk=" });
    post("/api/v1/messages/send", &message).bearer(alice).send(server.address).await;
    eventually("the file is announced", TEST_TIMEOUT, async || {
        receive_messages(server, bob).await.len() == 2
    })
    .await;
    let url = receive_messages(server, bob).await[1]["url"].clone();
    assert_eq!(download(server, bob, url.as_str().unwrap(), "").await.body, b"newnew");
}

#[tokio::test]
async fn recipient_of_a_cancelled_or_rejected_message_does_not_get_the_first_upload() {
    let Fixture { server, alice, .. } = &Fixture::new();
    let _keys = ["carol", "dave"].map(|name| server.relay.device(name));
    for recipient in ["bob", "carol"] {
        let message =
            json!({ "recipient_id": recipient, "message_id": "video", "content": "aGk=" });
        post("/api/v1/messages/send", &message).bearer(alice).send(server.address).await;
    }
    status_request(server, alice, "DELETE", "video").await;
    let message = json!({ "recipient_id": "dave", "message_id": "video", "content": "aGk=" });
    server.relay.fail_next([heliograph_cluster_api::RelayError::MailboxFull]);
    let rejected = post("/api/v1/messages/send", &message).bearer(alice).send(server.address).await;
    assert_eq!(rejected.problem_code(), "mailbox_full");
    post(CHUNK, &chunk(0, 1, b"secret")).bearer(alice).send(server.address).await;
    server.relay.wait_until(|relay| relay.pending("carol") == 2).await;
    assert_eq!(["bob", "dave"].map(|name| server.relay.pending(name)), [0, 0]);
}

#[tokio::test]
async fn retry_of_the_last_chunk_reaches_a_recipient_that_had_no_room() {
    let Fixture { server, alice, .. } = &Fixture::new();
    let upload = async |index| {
        let body = chunk(index, 2, &[7; 600_000]);
        post(CHUNK, &body).bearer(alice).send(server.address).await
    };
    upload(0).await;
    // The file exceeds the quota of an id that is not registered.
    for recipient in ["carol", "bob"] {
        let message =
            json!({ "recipient_id": recipient, "message_id": "video", "content": "aGk=" });
        post("/api/v1/messages/send", &message).bearer(alice).send(server.address).await;
    }
    eventually("the upload reports the full mailbox", TEST_TIMEOUT, async || {
        upload(1).await.json()["code"] == "mailbox_full" && server.relay.pending("bob") == 2
    })
    .await;
    assert_eq!(upload(1).await.problem_code(), "mailbox_full");
    server.relay.device("carol");
    assert_eq!(upload(1).await.json()["complete"], true);
    assert_eq!(server.relay.pending("carol"), 2);
}

#[tokio::test]
async fn cancellation_of_an_acknowledged_message_changes_only_what_it_reports() {
    for (is_uploading, expected) in [(false, "acknowledged"), (true, "cancelled")] {
        let Fixture { server, alice, bob, .. } = &Fixture::new();
        let send = async |path, body, key| post(path, &body).bearer(key).send(server.address).await;
        if is_uploading {
            send(CHUNK, chunk(0, 2, b"a"), alice).await;
        }
        let message = json!({ "recipient_id": "bob", "message_id": "video", "content": "aGk=" });
        send("/api/v1/messages/send", message, alice).await;
        receive_messages(server, bob).await;
        send("/api/v1/messages/acknowledge", json!({ "message_id": "video" }), bob).await;
        let path = "/api/v1/messages/video?recipient_id=bob";
        let response = request("DELETE", path).bearer(alice).send(server.address).await;
        assert_eq!(response.json()["status"], expected);
        send(CHUNK, chunk(0, 1, b"file"), alice).await;
        server.relay.wait_until(|relay| relay.pending("bob") == usize::from(!is_uploading)).await;
    }
}

#[tokio::test]
async fn id_is_usable_right_after_cancellation() {
    for stored in [2, 3] {
        let fixture = Fixture::new();
        let Fixture { server, alice, .. } = &fixture;
        let status = async |method| status_request(server, alice, method, "video").await.json();
        fixture.send_all(A, 0..stored).await;
        for label in *b"ab" {
            assert_eq!(status("DELETE").await["status"], "cancelled");
            assert_eq!(fixture.send(A, 0).await, "upload_superseded");
            assert!(fixture.received().await.is_empty());
            let attempt = Attempt { label, second: unix_seconds() - fixture.start, ..A };
            fixture.send_all(attempt, 0..3).await;
            assert_eq!(status("GET").await["status"], "queued");
        }
        assert_eq!(fixture.received().await, [B.content()]);
    }
}

#[tokio::test]
async fn single_request_file_can_be_sent_again_after_cancellation() {
    let fixture = Fixture::new();
    let Fixture { server, alice, .. } = &fixture;
    post(SEND, &file(b"blurred")).bearer(alice).send(server.address).await;
    assert_eq!(status_request(server, alice, "DELETE", "m").await.json()["status"], "cancelled");
    assert_eq!(post(SEND, &file(b"sharp")).bearer(alice).send(server.address).await.status, 202);
    assert_eq!(fixture.received().await, [b"sharp"]);
}

/// A chunk whose connection broke was counted twice, so the file never completed:
/// <https://github.com/appwrite/appwrite/issues/8402>
#[tokio::test]
#[ignore = "slow"]
async fn chunk_that_is_cut_off_is_not_counted() {
    let fixture = Fixture::new();
    fixture.send_all(A, [0]).await;
    let bytes = fixture.request(A, 1).to_bytes();
    let mut stream = raw::send(fixture.server.address, &bytes[..bytes.len() - 5]).await;
    stream.shutdown().await.unwrap();
    assert!(read_response(&mut stream).await.is_none_or(|response| response.status >= 400));
    let retry = fixture.request(A, 1).send(fixture.server.address).await;
    assert_eq!(retry.json()["received_chunks"], 2);
    fixture.send_all(A, [2]).await;
    assert_eq!(fixture.received().await, [A.content()]);
}

/// Empty files could not be sent: <https://github.com/team113/messenger/issues/1607>. A suffix
/// range of an empty file broke the response: <https://github.com/elizaOS/eliza/pull/12585>.
#[tokio::test]
async fn empty_file_is_delivered_and_ignores_ranges() {
    let Fixture { server, alice, bob, .. } = &Fixture::new();
    let sent = post(SEND, &file(b"")).bearer(alice).send(server.address).await;
    assert_eq!(sent.status, 202, "{sent:?}");
    let url = receive_messages(server, bob).await[0]["url"].clone();
    for range in ["", "bytes=-5", "bytes=0-"] {
        let response = download(server, bob, url.as_str().unwrap(), range).await;
        assert_eq!((response.status, response.body.len()), (200, 0), "{range}");
    }
}

/// An empty chunk made the assembly of a file loop forever:
/// <https://github.com/owncloud/core/pull/32170>
#[tokio::test]
async fn empty_chunks_do_not_disturb_the_download() {
    let fixture = Fixture::new();
    for (index, data) in ["", "ab", "", "cd", ""].into_iter().enumerate() {
        let mut body = chunk(index, 5, data.as_bytes());
        body["recipient_id"] = "bob".into();
        let response = post(CHUNK, &body).bearer(&fixture.alice).send(fixture.server.address).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
    assert_eq!(fixture.received().await, [b"abcd"]);
}

/// The first attempt has lost its first chunks, so the second attempt only fills gaps.
#[tokio::test]
async fn last_chunk_of_first_attempt_does_not_complete_the_second() {
    for first_stored in [1, 2] {
        let fixture = Fixture::new();
        fixture.send_all(A, first_stored..2).await;
        assert_eq!(fixture.send(A, 2).await, "chunks_missing");
        fixture.send_all(B, 0..first_stored - 1).await;
        let response = fixture.request(B, first_stored - 1).send(fixture.server.address).await;
        assert_eq!(response.json()["missing"], json!([2]));
        assert!(fixture.received().await.is_empty());
        let response = fixture.request(B, 2).send(fixture.server.address).await;
        assert_eq!(response.json()["missing"], json!([0, 1, 2]));
        fixture.send_all(B, 0..3).await;
        assert_eq!(fixture.received().await, [B.content()]);
    }
}

/// The relay has seen nothing else of the first attempt, so it knows of no restart.
#[tokio::test]
async fn delayed_last_chunk_of_unknown_attempt_does_not_complete_the_file() {
    let fixture = Fixture::new();
    fixture.send_all(B, [0, 1]).await;
    assert_eq!(fixture.send(A, 2).await, "chunks_missing");
    assert!(fixture.received().await.is_empty());
}

#[tokio::test]
async fn upload_that_resumes_with_its_first_chunk_repeats_only_the_last_chunk() {
    for first in [0, 1] {
        let (fixture, resumed) = (Fixture::new(), Attempt { second: 30, ..A });
        for index in [first + 1, first + 2] {
            fixture.send(A, index).await;
        }
        let response = fixture.request(resumed, first).send(fixture.server.address).await;
        assert_eq!(response.json()["missing"], json!([first + 2]));
        fixture.send_all(resumed, [first + 2]).await;
        let content: Vec<u8> = (first..first + 3).flat_map(|index| [b'a', index as u8]).collect();
        assert_eq!(fixture.received().await, [content]);
    }
}
