//! Checks that the clients of a fixture can continue their work, with their old credentials.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mosaic_wire::{Kind, MosaicMessage, RecordDraft, ResultCode, SecretKey, Timestamp};
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::{Value, json};

use super::{
    fixture_node::FixtureNode,
    replay::{self, Endpoints, Exchange, Port, Recording},
    workload::{RECOVERY_CODE, message},
};
use crate::accounting::{
    mesh::{self, RADIO},
    tour::{field, merge, sign_challenge},
};

/// The content of the new messages.
const TEXT: &str = "written by the current release";

/// The clients of a fixture that the module `workload` has written.
struct Clients<'a> {
    node: Endpoints,
    recording: &'a Recording,
    /// The reads of the new data, with their responses.
    reads: Vec<Exchange>,
}

/// Writes with each protocol, and checks that the results survive a `kill -9`.
pub(super) fn check(node: &mut FixtureNode, recording: &Recording) {
    let mut clients = Clients { node: node.endpoints(), recording, reads: Vec::new() };
    clients.exchange_messages();
    clients.finish_upload();
    clients.post_to_group();
    clients.register_devices();
    clients.write_to_radio();
    clients.publish_record();
    assert!(mesh::accepts_password(node.mqtt, &recording.values["gateway_password"]));
    node.start();
    replay::replay(&clients.reads, &clients.node);
    // A recovery revokes the device's API key, so it comes last.
    clients.register("dora", "dora's new phone", json!({"recovery_code": RECOVERY_CODE}));
}

/// Returns the items of a JSON array whose field `name` has this value.
fn select<'a>(items: &'a Value, name: &str, value: &str) -> Vec<&'a Value> {
    items.as_array().unwrap().iter().filter(|item| item[name] == value).collect()
}

impl Clients<'_> {
    fn value(&self, name: &str) -> &str {
        &self.recording.values[name]
    }

    /// Sends a request that must succeed. `line` is the method and the path after `/api/v1/`.
    fn call(&self, token: &str, line: &str, body: Value) -> Value {
        let request = Exchange::http(Port::Client, token, &line.replacen(' ', " /api/v1/", 1));
        let (status, response) = Exchange { body, ..request }.send(&self.node);
        assert!((200..300).contains(&status), "{line}: {status} {response}");
        response
    }

    /// Reads a path, and keeps the response for a comparison after the restart.
    fn read(&mut self, client: &str, path: &str, volatile: &[&str]) -> Value {
        let read = Exchange::http(Port::Client, self.value(client), &format!("GET /api/v1/{path}"));
        // Later writes add notices to the mailboxes.
        let read = Exchange { may_grow: true, ..read }.record(&self.node, volatile);
        assert_eq!(read.status, 200, "{path}: {}", read.response);
        self.reads.push_mut(read).response.clone()
    }

    fn exchange_messages(&mut self) {
        let (dora, erin) = (self.value("dora"), self.value("erin"));
        self.call(erin, "POST messages/send", message("dora", "new", TEXT));
        self.call(dora, "POST messages/acknowledge", json!({"message_ids": ["urgent"]}));
        let mailbox = self.call(dora, "GET messages/receive/dora", Value::Null);
        assert!(select(&mailbox, "message_id", "urgent").is_empty(), "{mailbox}");
        // Sequence numbers continue, so the new message follows the old ones of its priority.
        let last = select(&mailbox, "priority", "normal").pop().unwrap();
        assert_eq!(last["content"], STANDARD.encode(TEXT));
        // The old message still asks for a receipt.
        eventually_blocking(secs(60), || {
            let mailbox = self.call(erin, "GET messages/receive/erin", Value::Null);
            let receipts = select(&mailbox, "type", "receipt");
            receipts
                .iter()
                .any(|it| it.to_string().contains("\"urgent\""))
                .ok_or(mailbox.to_string())
        });
        let status = self.read("erin", "messages/urgent/status?recipient_id=dora", &[]);
        assert_eq!(status["status"], "acknowledged");
        self.read("dora", "messages/receive/dora", &["mailbox_cursor"]);
    }

    fn finish_upload(&mut self) {
        let chunk = self.value("last_chunk").parse().unwrap();
        let sent = self.call(self.value("erin"), "POST files/chunk", chunk);
        let file = self.read("dora", &format!("files/{}", field(&sent, "file_id")), &[]);
        assert_eq!(file["body"], format!("blake3:{}", self.value("file_hash")));
    }

    fn post_to_group(&mut self) {
        let (group, content) = (self.value("group").to_owned(), STANDARD.encode(TEXT));
        let messages = json!({"messages": [{"id": "new", "content": content}]});
        let body = merge(self.value("group_write").parse().unwrap(), messages);
        self.call(self.value("alice"), &format!("POST groups/{group}/messages"), body);
        let log = self.read("bob", &format!("groups/{group}/log?after=0"), &[]);
        assert!(log.to_string().contains(&content), "{log}");
    }

    /// Registers the device `id` with the key pair of `key`, and returns its waiting messages.
    fn register(&self, id: &str, key: &str, fields: Value) -> Value {
        let challenge = self.call("", &format!("GET auth/challenge?device_id={id}"), Value::Null);
        let body = merge(merge(sign_challenge(key, &challenge), json!({"device_id": id})), fields);
        let api_key = field(&self.call("", "POST auth/register", body), "api_key");
        self.call(&api_key, &format!("GET messages/receive/{id}"), Value::Null)
    }

    fn register_devices(&self) {
        let invitation = json!({"invite": self.value("invitation")});
        assert_eq!(self.register("newcomer", "newcomer", invitation)[0]["message_id"], "waiting");
        assert_eq!(self.register("imported", "imported", json!({})), json!([]));
    }

    fn write_to_radio(&self) {
        let text = json!({"target_node_id": RADIO, "message_id": "new", "text": TEXT});
        self.call(self.value("ann"), "POST mesh/messages", text);
        let stored = self.call(self.value("ann"), "GET mesh/messages/new", Value::Null);
        assert_eq!(stored["text"], TEXT, "{stored}");
    }

    fn publish_record(&mut self) {
        let (secret, key) = (Some([1; 32]), SecretKey::new(&[1; 32]));
        let draft = RecordDraft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: *b"new post",
            author: key.public_key(),
            timestamp: Timestamp::from_unix(secs(self.node.unix_seconds())),
            is_from_author: false,
            tags: &[],
            payload: TEXT.as_bytes(),
        };
        let record = draft.sign(&key).unwrap();
        let first_reply =
            |request: &Exchange| replay::decode(request.send(&self.node).1[0].as_str().unwrap());
        let submission = MosaicMessage::Submission(record.bytes().clone());
        let result = first_reply(&Exchange::mosaic(secret, &submission));
        assert!(matches!(result, MosaicMessage::SubmissionResult(ResultCode::ACCEPTED, _)));
        let get = Exchange::mosaic(None, &MosaicMessage::Get([1, 0], vec![record.id()]));
        assert!(matches!(first_reply(&get), MosaicMessage::Record(_, it) if it == record.bytes()));
        self.reads.push(get.record(&self.node, &[]));
    }
}
