//! Records a node's responses to read-only requests, and checks that a later release repeats them.
//!
//! A test opens a fixture with [`FixtureNode`](super::fixture_node::FixtureNode), and then replays
//! the responses that the old binary gave for the same data:
//!
//! ```ignore
//! let recording = Recording::load(&fixture("format-2/backup.responses.json"));
//! let mut node = FixtureNode::configure(&recording);
//! let backup = node.unpack(&fixture("format-2/backup.tar.gz"));
//! let output = node.restore_command(&backup, &fixture("format-2/backup.key")).output().unwrap();
//! assert!(output.status.success(), "{output:?}");
//! node.start();
//! recording.replay(&node.endpoints());
//! ```
//!
//! # The format of `responses.json`
//!
//! ```json
//! {
//!   "clock_ms": 1799463600000,
//!   "shards": 2,
//!   "mesh_config": "plans = [{ name = \"free\" }]",
//!   "values": {"bob": "API KEY"},
//!   "exchanges": [{
//!     "port": "client",
//!     "token": "API KEY",
//!     "request": "GET /api/v1/messages/receive/bob",
//!     "status": 200,
//!     "response": [{"message_id": "m1", "content": "aGVsbG8="}]
//!   }]
//! }
//! ```
//!
//! [`Recording`] and [`Exchange`] describe the fields. A new response matches a recorded response
//! under these rules:
//!
//! - An object has every recorded field, and may have more. A recording therefore leaves out the
//!   fields that change by themselves.
//! - An array has the recorded items in the same order, and no others unless `may_grow` is set.
//! - A string of the form `blake3:HEX` stands for the string with that hash.
//! - A body that is not JSON is recorded as an object with the fields `body` (the hash of its
//!   bytes), `content-type` and `content-disposition`.

use std::{collections::BTreeMap, fs, net::SocketAddr, path::Path};

use bytes::{Bytes, BytesMut};
use heliograph_http_testkit::Request;
use heliograph_mosaic_client::MosaicConnection;
use heliograph_mosaic_wire::{
    HEADER_BYTES, MessageHeader, MosaicMessage, PublicKey, SecretKey, VERSION,
};
use heliograph_testkit::{eventually_blocking, secs};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::block_on;

/// Length above which a string is recorded as its hash. Ids, keys and short texts stay readable.
const MAX_STRING_BYTES: usize = 200;
/// Maximum number of pages of a list. A fixture's list has about one page for each shard.
const MAX_PAGES: usize = 100;

/// The content of a `responses.json` file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Recording {
    /// The time at which the fixture was finished, in milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
    /// The number of shards of the fixture's cluster.
    pub(crate) shards: u32,
    /// The plans and channels of the fixture's cluster, as TOML keys of the section `[mesh]`.
    #[serde(default)]
    pub(crate) mesh_config: String,
    /// API keys and other values that a test needs for new requests, by name.
    #[serde(default)]
    pub(crate) values: BTreeMap<String, String>,
    pub(crate) exchanges: Vec<Exchange>,
}

/// The listener that receives a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Port {
    #[default]
    Client,
    Admin,
    Mosaic,
}

/// A request and the response that it got.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Exchange {
    pub(crate) port: Port,
    /// The bearer token. On the admin port, an empty token stands for the node's admin token. For
    /// Mosaic, this is the user's secret key in hex, or empty for an anonymous connection.
    pub(crate) token: String,
    /// The method, a space and the path. For Mosaic, this is the encoded message in hex.
    pub(crate) request: String,
    /// The JSON body of the request, if it has one.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) body: Value,
    /// Whether the arrays of the response may gain items, as a log does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) may_grow: bool,
    /// The query parameter that takes the response's field `next`, if the response is a page. The
    /// recorded response then joins the arrays of all pages.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) paged_by: Option<String>,
    /// The HTTP status, or 0 for Mosaic.
    pub(crate) status: u16,
    /// The body of the response. For Mosaic, this is an array of encoded messages in hex.
    pub(crate) response: Value,
}

/// The listeners of a running node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoints {
    pub(crate) client: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) mosaic: SocketAddr,
    pub(crate) admin_token: &'static str,
    /// The difference between the node's clock and the system clock, in seconds.
    pub(crate) clock_offset_secs: i64,
}

impl Recording {
    pub(crate) fn load(path: &Path) -> Self {
        let text = fs::read(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        serde_json::from_slice(&text).unwrap()
    }

    /// Sends every recorded request, and panics with a list of the responses that do not match.
    #[track_caller]
    pub(crate) fn replay(&self, node: &Endpoints) {
        replay(&self.exchanges, node);
    }
}

/// Like [`Recording::replay`], for exchanges that are not in a file.
#[track_caller]
pub(crate) fn replay(exchanges: &[Exchange], node: &Endpoints) {
    assert!(!exchanges.is_empty(), "the recording is empty");
    let differences = Vec::from_iter(exchanges.iter().filter_map(|it| it.check(node)));
    assert!(differences.is_empty(), "the stored data has changed:\n{}", differences.join("\n"));
}

impl Exchange {
    /// Creates an HTTP request without a body. `request` is the method, a space and the path.
    pub(crate) fn http(port: Port, token: &str, request: &str) -> Self {
        Self { port, token: token.to_owned(), request: request.to_owned(), ..Self::default() }
    }

    /// Creates a Mosaic request, which is anonymous if there is no secret key.
    pub(crate) fn mosaic(secret: Option<[u8; 32]>, message: &MosaicMessage) -> Self {
        let token = secret.map(hex::encode).unwrap_or_default();
        Self { port: Port::Mosaic, token, request: encode(message), ..Self::default() }
    }

    /// Sends the request, and stores the response without the fields that `volatile` names.
    pub(crate) fn record(mut self, node: &Endpoints, volatile: &[&str]) -> Self {
        (self.status, self.response) = self.send(node);
        prepare_for_recording(&mut self.response, volatile);
        self
    }

    /// Sends the request, and returns the status and the response. Repeats an HTTP request after
    /// status 429 or 503.
    pub(crate) fn send(&self, node: &Endpoints) -> (u16, Value) {
        if self.port == Port::Mosaic {
            return (0, self.send_mosaic(node));
        }
        let send = |request: &str| {
            eventually_blocking(secs(120), || match self.send_http(node, request) {
                unavailable @ (429 | 503, _) => Err((request, unavailable)),
                response => Ok(response),
            })
        };
        let (mut status, mut response) = send(&self.request);
        let separator = if self.request.contains('?') { '&' } else { '?' };
        for _ in 0..MAX_PAGES {
            let (Some(name), Some(next)) = (&self.paged_by, response["next"].as_str()) else {
                return (status, response);
            };
            let next_page = send(&format!("{}{separator}{name}={next}", self.request));
            (status, response) = (next_page.0, join_pages(&response, next_page.1));
        }
        panic!("{} has more than {MAX_PAGES} pages", self.request)
    }

    /// Sends the request, and describes how the response differs from the recorded response.
    fn check(&self, node: &Endpoints) -> Option<String> {
        let (status, response) = self.send(node);
        let difference = match status == self.status {
            true => find_difference(&self.response, &response, self.may_grow)?,
            false => format!(" has status {status} instead of {}: {response}", self.status),
        };
        Some(format!("{}: response{difference}", self.request))
    }

    fn send_http(&self, node: &Endpoints, request: &str) -> (u16, Value) {
        let (address, token) = match (self.port, &*self.token) {
            (Port::Admin, "") => (node.admin, node.admin_token),
            (Port::Admin, token) => (node.admin, token),
            (_, token) => (node.client, token),
        };
        let (method, path) = request.split_once(' ').unwrap();
        let body = if self.body.is_null() { String::new() } else { self.body.to_string() };
        let request = Request::new(method, path).header("x-mosa-timestamp", node.unix_seconds());
        let response = block_on(request.token(token).json(body).timeout(secs(60)).send(address));
        let body = serde_json::from_slice(&response.body).unwrap_or_else(|_| {
            json!({
                "body": digest(&response.body),
                "content-type": response.header("content-type"),
                "content-disposition": response.header("content-disposition"),
            })
        });
        (response.status, body)
    }

    fn send_mosaic(&self, node: &Endpoints) -> Value {
        let secret = hex::decode(&self.token).unwrap().try_into().ok();
        let (key, server) = (secret.map(|secret| SecretKey::new(&secret)), node.mosaic_key());
        let exchange = async {
            let connection = MosaicConnection::connect(node.mosaic, server, key.as_ref()).await?;
            let mut stream = connection.request(&MosaicMessage::Hello(VERSION, Vec::new())).await?;
            stream.recv().await?;
            stream.send(&decode(&self.request)).await?;
            let mut messages = Vec::new();
            loop {
                let message = stream.recv().await?;
                messages.push(encode(&message));
                if !matches!(message, MosaicMessage::Record(..) | MosaicMessage::Continuation(..)) {
                    return anyhow::Ok(messages);
                }
            }
        };
        block_on(async { tokio::time::timeout(secs(60), exchange).await }).unwrap().unwrap().into()
    }
}

impl Endpoints {
    /// Returns the node's time in seconds since the Unix epoch.
    pub(crate) fn unix_seconds(&self) -> u64 {
        crate::support::unix_seconds().saturating_add_signed(self.clock_offset_secs)
    }

    /// Returns the key of the Mosaic server.
    pub(crate) fn mosaic_key(&self) -> PublicKey {
        let (_, response) = Exchange::http(Port::Client, "", "GET /api/v1/mosaic").send(self);
        response["server_key"].as_str().unwrap_or_else(|| panic!("{response}")).parse().unwrap()
    }
}

/// Returns `page`, with the items of `earlier` at the start of each of its arrays.
fn join_pages(earlier: &Value, mut page: Value) -> Value {
    for (name, field) in page.as_object_mut().into_iter().flatten() {
        if let (Some(items), Some(earlier)) = (field.as_array_mut(), earlier[name].as_array()) {
            items.splice(..0, earlier.iter().cloned());
        }
    }
    page
}

fn encode(message: &MosaicMessage) -> String {
    let mut bytes = BytesMut::new();
    message.encode(&mut bytes);
    hex::encode(bytes)
}

/// Decodes a Mosaic message from hex.
pub(crate) fn decode(text: &str) -> MosaicMessage {
    let bytes = Bytes::from(hex::decode(text).unwrap());
    let header = MessageHeader::parse(bytes[..HEADER_BYTES].try_into().unwrap());
    MosaicMessage::parse(header, bytes.slice(HEADER_BYTES..)).unwrap()
}

fn digest(bytes: &[u8]) -> String {
    format!("blake3:{}", blake3::hash(bytes))
}

/// Removes the `volatile` fields at every depth, and replaces long strings with their hashes.
fn prepare_for_recording(value: &mut Value, volatile: &[&str]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !volatile.contains(&name.as_str()));
            fields.values_mut().for_each(|field| prepare_for_recording(field, volatile));
        }
        Value::Array(items) => items.iter_mut().for_each(|it| prepare_for_recording(it, volatile)),
        Value::String(text) if text.len() > MAX_STRING_BYTES => *text = digest(text.as_bytes()),
        _ => {}
    }
}

/// Returns the path and a description of the first part of `recorded` that `actual` lacks.
fn find_difference(recorded: &Value, actual: &Value, may_grow: bool) -> Option<String> {
    match (recorded, actual) {
        (Value::Object(recorded), Value::Object(actual)) => {
            recorded.iter().find_map(|(name, recorded)| match actual.get(name) {
                Some(it) => Some(format!(".{name}{}", find_difference(recorded, it, may_grow)?)),
                None => Some(format!(".{name} is missing")),
            })
        }
        (Value::Array(recorded), Value::Array(actual)) if may_grow => {
            let mut rest = actual.iter();
            let is_lost = |item: &&Value| !rest.any(|it| find_difference(item, it, true).is_none());
            recorded.iter().find(is_lost).map(|item| format!(" lacks the item {item}"))
        }
        (Value::Array(recorded), Value::Array(actual)) if recorded.len() != actual.len() => {
            Some(format!(" has {} items instead of {}", actual.len(), recorded.len()))
        }
        (Value::Array(recorded), Value::Array(actual)) => {
            recorded.iter().zip(actual).enumerate().find_map(|(index, (recorded, actual))| {
                Some(format!("[{index}]{}", find_difference(recorded, actual, false)?))
            })
        }
        (Value::String(hash), Value::String(text)) if *hash == digest(text.as_bytes()) => None,
        _ if recorded == actual => None,
        _ => Some(format!(" is {:.200} instead of {recorded}", actual.to_string())),
    }
}

#[test]
fn response_may_gain_fields_but_must_keep_all_recorded_content() {
    let (long, other) = ("a".repeat(201), "b".repeat(201));
    let mut recorded = json!({"now": 1, "items": [{"id": 1, "text": long}, {"id": 2}]});
    prepare_for_recording(&mut recorded, &["now"]);
    let check = |items, may_grow| find_difference(&recorded, &json!({"items": items}), may_grow);
    let (first, second) = (json!({"id": 1, "text": long, "new": true}), json!({"id": 2}));
    assert_eq!(check(json!([first, second]), false), None);
    assert_eq!(check(json!([{"id": 0}, first, second]), true), None);
    for (items, may_grow, expected) in [
        (json!([first]), false, ".items has 1 items instead of 2"),
        (json!([first, second, second]), false, ".items has 3 items instead of 2"),
        (json!([first, {"id": 3}]), false, ".items[1].id is 3 instead of 2"),
        (json!([{"id": 1}, second]), false, ".items[0].text is missing"),
        (json!([{"id": 1, "text": other}, second]), false, ".items[0].text is \"bbb"),
        (json!([second, first]), true, ".items lacks the item {\"id\":2}"),
        (json!(null), true, ".items is null"),
    ] {
        let difference = check(items, may_grow).unwrap();
        assert!(difference.starts_with(expected), "{difference}");
    }
}
