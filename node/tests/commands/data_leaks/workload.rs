//! Sends every kind of client request to the test cluster. Each field contains a unique marker
//! string (canary), so that the test can detect where the data is stored or logged.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_http_testkit::{Request, raw};
use heliograph_testkit::{eventually_blocking, secs};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{self, Message, WebSocket};

use super::canary::{Canaries, Retention};
use crate::support::{DevNode, HttpClient};

/// Size of a message body that is too large for a row of the state store, so it is stored
/// separately as a blob.
const LARGE_CONTENT_BYTES: usize = 100 << 10;

/// A registered device and the HTTP client for its node.
pub(super) struct TestDevice {
    pub(super) id: String,
    pub(super) key: String,
    client: HttpClient,
    /// The messages that `cancel_sent` cancels, as (message id, recipient).
    sent: Vec<(String, String)>,
}

impl TestDevice {
    fn new(node: &DevNode, canaries: &mut Canaries, [id, public, key]: [&'static str; 3]) -> Self {
        let (id, client) = (canaries.add(id, Retention::Device), HttpClient::new(&node.url));
        // Use a marker string as the device's public key. This works because any 32 bytes are a
        // valid X25519 key.
        let public = canaries.add(public, Retention::Device);
        let body = json!({"device_id": id, "public_key": STANDARD.encode(public)});
        let response = eventually_blocking(secs(30), || {
            client
                .post("/api/v1/auth/register", "", &body.to_string())
                .filter(|(status, _)| *status == 200)
                .ok_or("not registered")
        });
        let api_key = response.1["api_key"].as_str().unwrap().to_owned();
        canaries.insert(key, Retention::Never, &api_key);
        Self { id, key: api_key, client, sent: Vec::new() }
    }

    /// Sends an HTTP request as this device, and repeats it until the response has the status code
    /// `expected`. Returns the response body.
    fn call(&self, expected: u16, method: &str, path: &str, body: &Value) -> Value {
        // The nodes log at the highest level, so one attempt can take 15 s on a busy machine.
        eventually_blocking(secs(300), || {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            match self.client.request(method, path, &self.key, &body) {
                Some((status, response)) if status == expected => Ok(response),
                other => Err((method.to_owned(), path.to_owned(), other)),
            }
        })
    }

    fn post(&self, expected: u16, path: &str, body: &Value) -> Value {
        self.call(expected, "POST", path, body)
    }

    /// Cancels the messages and files listed in `sent`. This device sent them, and no recipient
    /// will acknowledge them.
    pub(super) fn cancel_sent(&self) {
        for (id, recipient) in &self.sent {
            let (id, recipient) = (percent_encode(id), percent_encode(recipient));
            let path = format!("/api/v1/messages/{id}?recipient_id={recipient}");
            assert_eq!(self.call(200, "DELETE", &path, &Value::Null)["status"], "cancelled");
        }
    }

    /// Deletes the device's push subscription and acknowledges all pending messages.
    pub(super) fn ack_all(&self) {
        self.call(200, "DELETE", "/api/v1/push", &Value::Null);
        let path = format!("/api/v1/messages/receive/{}", percent_encode(&self.id));
        eventually_blocking(secs(60), || {
            let pending = self.call(200, "GET", &path, &Value::Null);
            let messages = pending.as_array().unwrap();
            let seq =
                |message: &Value| json!({"priority": message["priority"], "seq": message["seq"]});
            let seqs: Vec<Value> = messages.iter().map(seq).collect();
            if messages.is_empty() {
                return Ok(());
            }
            self.post(200, "/api/v1/messages/acknowledge", &json!({"seqs": seqs}));
            Err(messages.len())
        });
    }
}

/// Percent-encodes one of the test's marker strings for use in a URL. Only the letter `é` needs
/// encoding.
fn percent_encode(text: &str) -> String {
    text.replace('é', "%C3%A9")
}

/// Sends all of the test's client requests, and returns the three devices, which still have
/// unacknowledged messages.
///
/// The sender, Alice, is last in the result. Acknowledgments by the other devices send her
/// receipts, so she must acknowledge her messages last.
pub(super) fn run_workload(
    nodes: &[DevNode],
    token: &str,
    canaries: &mut Canaries,
) -> [TestDevice; 3] {
    let mut alice =
        TestDevice::new(&nodes[0], canaries, ["alice", "alice's public key", "alice's API key"]);
    let bob = TestDevice::new(&nodes[1], canaries, ["bob", "bob's public key", "bob's API key"]);
    let carol =
        TestDevice::new(&nodes[2], canaries, ["carol", "carol's public key", "carol's API key"]);
    exercise_push(&alice, &carol, canaries);
    exercise_contacts(&bob, &carol, canaries);
    exercise_registration(&nodes[1], token, canaries);
    exercise_recovery(&nodes[2], canaries);
    exercise_invalid_requests(&alice, canaries);
    exercise_websockets(&alice, &bob, &carol, canaries);
    exercise_sse(&bob);
    exercise_messages(&mut alice, &bob, canaries);
    exercise_files(&mut alice, &bob, canaries);
    [bob, carol, alice]
}

fn message_body(to: &str, id: &str, content: &str) -> Value {
    json!({"recipient_id": to, "message_id": id, "content": STANDARD.encode(content)})
}

fn exercise_messages(alice: &mut TestDevice, bob: &TestDevice, canaries: &mut Canaries) {
    let id = canaries.add("message id", Retention::Message);
    let content = canaries.add("content", Retention::Message);
    let mut sent = message_body(&bob.id, &id, &content);
    sent["caption"] = canaries.add("extra field of a message", Retention::Message).into();
    sent["receipt"] = true.into();
    let send = "/api/v1/messages/send";
    alice.post(202, send, &sent);
    assert_eq!(alice.post(202, send, &sent)["duplicate"], true);
    let other = canaries.add("content of a conflicting message", Retention::Transient);
    alice.post(409, send, &message_body(&bob.id, &id, &other));
    let status_path = format!(
        "/api/v1/messages/{}/status?recipient_id={}",
        percent_encode(&id),
        percent_encode(&bob.id)
    );
    assert_eq!(alice.call(200, "GET", &status_path, &Value::Null)["status"], "queued");

    let large =
        canaries.add("large content", Retention::Message) + &"0".repeat(LARGE_CONTENT_BYTES);
    alice.post(202, send, &message_body(&bob.id, "large", &large));

    // Send a message to a device id that is not registered.
    let unregistered_id = canaries.add("unregistered recipient id", Retention::Never);
    let content = canaries.add("content for an unregistered recipient", Retention::Message);
    alice.post(202, send, &message_body(&unregistered_id, "lost", &content));
    alice.sent.push(("lost".to_owned(), unregistered_id));
}

fn exercise_files(alice: &mut TestDevice, bob: &TestDevice, canaries: &mut Canaries) {
    let mut data =
        |name| STANDARD.encode(canaries.add(name, Retention::Message) + &"0".repeat(9_000));
    let (single, first, last) = (data("file"), data("first chunk"), data("last chunk"));
    let id = canaries.add("upload id", Retention::Message);
    let mut file = json!({
        "recipient_id": bob.id, "file_data": single, "message_id": id,
        "file_name": canaries.add("file name", Retention::Message),
        "mime_type": canaries.add("media type", Retention::Message),
    });
    let sent = alice.post(202, "/api/v1/files/send", &file);
    let path = format!("/api/v1/files/{}", sent["file_id"].as_str().unwrap());
    assert!(bob.call(200, "GET", &path, &Value::Null).as_str().unwrap().ends_with("000"));
    alice.sent.push((id, bob.id.clone()));

    let id = canaries.add("id of a chunked upload", Retention::Message);
    let name = canaries.add("file name of a chunked upload", Retention::Message);
    let mut uploaded = Value::Null;
    for (index, data) in [first, last].into_iter().enumerate() {
        file = json!({
            "message_id": id, "chunk_index": index, "total_chunks": 2, "chunk_data": data,
            "file_name": name,
        });
        uploaded = alice.post(200, "/api/v1/files/chunk", &file);
    }
    // Give a recipient access to the uploaded file, by sending the recipient a message that has the
    // same id as the upload.
    let reader = canaries.add("unregistered file recipient", Retention::Message);
    alice.post(202, "/api/v1/messages/send", &message_body(&reader, &id, "a film"));
    // Alice's node adds the recipient in the background, and cannot do so while scans pause it. Wait
    // for the message that announces the file.
    let (file_id, recipient) = (uploaded["file_id"].as_str().unwrap(), percent_encode(&reader));
    let path = format!("/api/v1/messages/{file_id}/status?recipient_id={recipient}");
    assert_eq!(alice.call(200, "GET", &path, &Value::Null)["status"], "queued");
    alice.sent.extend([(id.clone(), reader), (id, alice.id.clone())]);
}

/// Triggers a push notification through a fake push service on loopback.
fn exercise_push(alice: &TestDevice, carol: &TestDevice, canaries: &mut Canaries) {
    // The key and secret are the examples from RFC 8291, section 5.
    let key =
        "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4";
    let secret = "BTBZMqHH6r4Tts7J_aSIgg";
    canaries.insert("push key", Retention::Never, key);
    canaries.insert("push secret", Retention::Never, secret);
    let path = canaries.add_ascii("push endpoint path", Retention::Message);
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    // Pad the push endpoint URL to a realistic length. Its row is then too large to be stored in a
    // page together with other rows.
    let endpoint = format!("http://{}/{path}{}", service.local_addr().unwrap(), "0".repeat(250));
    let body = json!({"endpoint": endpoint, "keys": {"p256dh": key, "auth": secret}});
    carol.call(200, "PUT", "/api/v1/push", &body);
    assert_eq!(carol.call(200, "GET", "/api/v1/push", &Value::Null)["endpoint"], endpoint);
    let content = canaries.add("content that triggers a push", Retention::Message);
    alice.post(202, "/api/v1/messages/send", &message_body(&carol.id, "wake up", &content));
    service.set_nonblocking(true).unwrap();
    let (mut stream, _) = eventually_blocking(secs(60), || service.accept());
    stream.set_nonblocking(false).unwrap();
    let mut request = [0; 4096];
    let length = stream.read(&mut request).unwrap();
    assert!(String::from_utf8_lossy(&request[..length]).contains(&path));
    stream.write_all(b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n").unwrap();
}

fn exercise_contacts(bob: &TestDevice, carol: &TestDevice, canaries: &mut Canaries) {
    let contact_path = |id: &str| format!("/api/v1/contacts/{}", percent_encode(id));
    let friend = contact_path(&canaries.add("friend", Retention::Never));
    bob.call(200, "PUT", &friend, &json!({"state": "approved"}));
    assert_eq!(bob.call(200, "GET", &friend, &Value::Null)["state"], "approved");
    bob.call(200, "PUT", &contact_path(&carol.id), &json!({"state": "blocked"}));
    let content = canaries.add("content from a blocked sender", Retention::Transient);
    carol.post(403, "/api/v1/messages/send", &message_body(&bob.id, "refused", &content));
}

fn exercise_registration(node: &DevNode, token: &str, canaries: &mut Canaries) {
    let (admin, client) = (HttpClient::new(&node.admin_url), HttpClient::new(&node.url));
    let note = canaries.add("note of an invitation", Retention::Device);
    let invitation = json!({"seconds": 600, "note": note}).to_string();
    let (_, invited) = admin.call("POST", "/admin/v1/invitations", token, &invitation);
    let invitation = invited["token"].as_str().unwrap();
    canaries.insert("invitation", Retention::Never, invitation);
    let path = format!("/invited/{invitation}/api/v1/auth/register");
    let id = canaries.add("dora", Retention::Device);
    let register = |key: &str, extra: Value| {
        let mut body = json!({"device_id": id, "public_key": STANDARD.encode(key)});
        body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        client.call("POST", &path, "", &body.to_string())
    };
    let key = canaries.add("dora's public key", Retention::Transient);
    let challenge_path = format!("/api/v1/auth/challenge?device_id={}", percent_encode(&id));
    let (_, challenge) = client.call("GET", &challenge_path, "", "");
    let challenge = challenge["challenge"].as_str().unwrap();
    canaries.insert("challenge", Retention::Never, challenge);
    let signature = canaries.add("signature", Retention::Never);
    let signed = json!({"signature": STANDARD.encode(signature), "challenge": challenge});
    assert_eq!(register(&key, signed).0, 401);
    let (status, registered) = register(&key, json!({}));
    assert_eq!(status, 200, "{registered}");
    let old = registered["api_key"].as_str().unwrap();
    canaries.insert("dora's API key", Retention::Never, old);
    let (_, rotated) = client.call("POST", "/api/v1/auth/rotate", old, "");
    canaries.insert("dora's next API key", Retention::Never, rotated["api_key"].as_str().unwrap());

    // Dora tries to register her device id with the key of a new phone, which is rejected. An
    // operator then approves moving the id to the new key.
    let next = canaries.add("dora's next public key", Retention::Device);
    let (status, conflict) = register(&next, json!({}));
    assert_eq!(status, 409, "{conflict}");
    let release = json!({"code": conflict["release_code"], "device": id}).to_string();
    let (status, released) = admin.call("POST", "/admin/v1/devices/release", token, &release);
    assert_eq!(status, 200, "{released}");
}

/// Recovers a lost phone's device id with a recovery code.
fn exercise_recovery(node: &DevNode, canaries: &mut Canaries) {
    let client = HttpClient::new(&node.url);
    // This closure fetches an authentication challenge for a device, signs it, and sends a request
    // with the signature. The device's key pair is derived from `seed`.
    let signed_request = |(id, seed): (&str, u8), method, path, key: &Value, mut body: Value| {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        // The nodes log at the highest level, so a request can time out on a busy machine.
        let (status, response) = eventually_blocking(secs(300), || {
            let challenge = format!("/api/v1/auth/challenge?device_id={}", percent_encode(id));
            let (_, challenge) = client.call("GET", &challenge, "", "");
            let signature = pair.sign(challenge["text"].as_str().unwrap().as_bytes());
            body["device_id"] = id.into();
            body["public_key"] = STANDARD.encode(pair.public_key()).into();
            body["signature"] = STANDARD.encode(signature).into();
            body["challenge"] = challenge["challenge"].clone();
            let key = key["api_key"].as_str().unwrap_or_default();
            match client.request(method, path, key, &body.to_string()) {
                Some((status, response)) if status != 503 => Ok((status, response)),
                other => Err(other),
            }
        });
        assert_eq!(status, 200, "{path}: {response}");
        response
    };
    let register = |identity, body| {
        signed_request(identity, "POST", "/api/v1/auth/register", &Value::Null, body)
    };
    let id = canaries.add("erin's phone", Retention::Device);
    let (lost, phone) = ((&*id, 1), (&*id, 2));
    let code = canaries.add_ascii("recovery code", Retention::Never);
    let groups: Vec<_> = (0..code.len()).step_by(4).map(|at| &code[at..at + 4]).collect();
    let formatted_code = groups.join("-");
    canaries.insert("recovery code with hyphens", Retention::Never, &formatted_code);
    let key = register(lost, json!({}));
    signed_request(lost, "PUT", "/api/v1/auth/recovery", &key, json!({"new_code": code}));
    let key = register(phone, json!({"recovery_code": formatted_code}));
    canaries.insert("recovered API key", Retention::Never, key["api_key"].as_str().unwrap());
}

/// Sends several kinds of invalid requests. The invalid part of each request contains a marker
/// string, to detect whether a node logs or stores rejected input.
fn exercise_invalid_requests(alice: &TestDevice, canaries: &mut Canaries) {
    let mut canary = |name| canaries.add(name, Retention::Never);
    let send = "/api/v1/messages/send";
    let text = json!({"recipient_id": [canary("id of a wrong type")], "message_id": canary("overlong message id").repeat(9)});
    alice.post(400, send, &text);
    let path =
        format!("/api/v1/messages/receive/{}", percent_encode(&canary("another device's mailbox")));
    alice.call(403, "GET", &path, &Value::Null);
    let path = format!(
        "/{}?token={}",
        percent_encode(&canary("unknown path")),
        percent_encode(&canary("query"))
    );
    alice.call(404, "GET", &path, &Value::Null);
    let broken = format!("{{\"recipient_id\": \"{}", canary("broken JSON"));
    let (status, _) = alice.client.call("POST", send, &alice.key, &broken);
    assert_eq!(status, 400);
    let unknown_key = canaries.add_ascii("unknown API key", Retention::Never);
    let (status, _) = alice.client.call("POST", send, &unknown_key, "{}");
    assert_eq!(status, 401);
    let mut canary = |name| canaries.add_ascii(name, Retention::Never);
    let push = || Request::get("/api/v1/push").token(&alice.key);
    for (status, request) in [
        (400, format!("GET {} nonsense\r\n\r\n", canary("malformed request line")).into_bytes()),
        (401, push().header("x-mosa-timestamp", canary("invalid timestamp")).to_bytes()),
        (406, push().header("accept", canary("unknown media type")).to_bytes()),
    ] {
        let mut stream = raw::send_blocking(alice.client.address(), request);
        raw::read_head_blocking(&mut stream).expect_status(status);
    }
}

/// A WebSocket connection that uses a third-party client library.
struct Socket {
    ws: WebSocket<TcpStream>,
}

impl Socket {
    fn connect(device: &TestDevice) -> Self {
        let address = device.client.address();
        let request = format!("ws://{address}/ws");
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let (ws, _) = tungstenite::client(request, stream).unwrap();
        Self { ws }
    }

    fn connect_and_auth(device: &TestDevice) -> Self {
        let mut socket = Self::connect(device);
        socket.send(&json!({"type": "auth", "token": device.key, "ack": "explicit"}));
        socket.read_until("auth_success");
        socket
    }

    fn send(&mut self, frame: &Value) {
        self.ws.send(Message::text(frame.to_string())).unwrap();
    }

    /// Reads frames until one contains `expected`.
    fn read_until(&mut self, expected: &str) {
        loop {
            let data = self.ws.read().unwrap().into_data();
            if data.windows(expected.len()).any(|window| window == expected.as_bytes()) {
                return;
            }
        }
    }
}

fn exercise_websockets(
    alice: &TestDevice,
    bob: &TestDevice,
    carol: &TestDevice,
    canaries: &mut Canaries,
) {
    // The phone's id is part of the token, and its public key cannot be a marker.
    let phone = canaries.add("id of an attached phone", Retention::Device);
    let public_key =
        Ed25519KeyPair::from_seed_unchecked(&[5; 32]).unwrap().public_key().as_ref().to_vec();
    let registration = json!({"device_id": phone, "public_key": STANDARD.encode(public_key)});
    carol.post(200, "/api/v1/auth/register", &registration);
    let token = &crate::support::sign_delegation(&[5; 32], &phone, &alice.id);
    canaries.insert("the phone's delegation token", Retention::Never, token);
    let mut canary = |name, retention| canaries.add(name, retention);
    let (mut caller, mut callee) = (Socket::connect_and_auth(alice), Socket::connect_and_auth(bob));
    let id = canary("id of a frame", Retention::Message);
    let mut frame = message_body(&bob.id, &id, &canary("content of a frame", Retention::Message));
    frame["type"] = "message".into();
    frame["note"] = canary("field of a frame", Retention::Message).into();
    caller.send(&frame);
    caller.read_until("accepted");
    callee.read_until(frame["note"].as_str().unwrap());
    let id = canary("id of a reply", Retention::Message);
    let mut frame = message_body(&alice.id, &id, &canary("content of a reply", Retention::Message));
    frame["type"] = "message".into();
    callee.send(&frame);
    callee.read_until("accepted");
    caller.read_until(frame["content"].as_str().unwrap());

    for kind in ["audio_stream", "video_signal"] {
        let data = canary(kind, Retention::Never);
        caller.send(&json!({"type": kind, "recipient_id": bob.id, "data": data}));
        callee.read_until(&data);
    }
    let unregistered_id = canary("unregistered call recipient", Retention::Never);
    caller.send(&json!({"type": "video_signal", "recipient_id": unregistered_id, "data": "x"}));

    caller.send(&json!({"type": "attach", "token": token}));
    caller.read_until("attached");
    let foreign = canary("id that is not attached", Retention::Never);
    caller.send(
        &json!({"type": "message", "recipient_id": bob.id, "sender_id": foreign, "content": ""}),
    );
    caller.read_until("not_attached");
    caller.send(&json!({"type": canary("type of a frame", Retention::Never)}));
    caller.read_until("unknown_type");
    caller.send(
        &json!({"type": "ack", "message_ids": [canary("id to acknowledge", Retention::Never)]}),
    );
    caller
        .ws
        .send(Message::text(format!("{{{}", canary("broken frame", Retention::Never))))
        .unwrap();
    while caller.ws.read().is_ok() {}
    let mut unauthenticated = Socket::connect(bob);
    unauthenticated.send(
        &json!({"type": "auth", "token": canary("invalid WebSocket token", Retention::Never)}),
    );
    unauthenticated.read_until("auth_error");
}

/// Receives a message over Server-Sent Events.
fn exercise_sse(bob: &TestDevice) {
    let mut stream = bob.client.download("/api/v1/messages/stream", &bob.key, None);
    let (mut received, mut buf) = (String::new(), [0; 4096]);
    while !received.contains("\"content\"") {
        let length = stream.read(&mut buf).unwrap();
        assert!(length > 0, "{received}");
        received.push_str(&String::from_utf8_lossy(&buf[..length]));
    }
}
