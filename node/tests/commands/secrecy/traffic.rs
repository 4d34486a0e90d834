//! All that clients say to a gateway, with a mark in each part of it.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{self, Message, WebSocket, client::IntoClientRequest as _};

use super::marks::{Life, Marks};
use crate::support::{self, HttpNode, Node};

/// More than fits into a row.
const LARGE: usize = 100 << 10;

/// A device at a node.
pub(super) struct Phone {
    pub(super) id: String,
    pub(super) key: String,
    door: HttpNode,
    /// What it takes back in the end: its id, and for whom it was.
    sent: Vec<(String, String)>,
}

impl Phone {
    fn new(node: &Node, marks: &mut Marks, [id, public, key]: [&'static str; 3]) -> Self {
        let (id, door) = (marks.add(id, Life::Device), HttpNode::new(&node.url));
        // Any 32 bytes may be a key of X25519.
        let public = marks.add(public, Life::Device);
        let body = json!({"device_id": id, "public_key": STANDARD.encode(public)});
        let answer = support::within(30, || {
            door.post("/api/v1/auth/register", "", &body.to_string())
                .filter(|(status, _)| *status == 200)
                .ok_or("not registered")
        });
        let api_key = answer.1["api_key"].as_str().unwrap().to_owned();
        marks.note(key, Life::None, &api_key);
        Self { id, key: api_key, door, sent: Vec::new() }
    }

    /// A call that answers this status.
    fn call(&self, expected: u16, method: &str, path: &str, body: &Value) -> Value {
        support::within(60, || {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            match self.door.ask(method, path, &self.key, &body) {
                Some((status, answer)) if status == expected => Ok(answer),
                other => Err((method.to_owned(), path.to_owned(), other)),
            }
        })
    }

    fn post(&self, expected: u16, path: &str, body: &Value) -> Value {
        self.call(expected, "POST", path, body)
    }

    /// Takes back what was for nobody, and files that nobody has heard of.
    pub(super) fn take_back(&self) {
        for (id, recipient) in &self.sent {
            let (id, recipient) = (in_path(id), in_path(recipient));
            let path = format!("/api/v1/messages/{id}?recipient_id={recipient}");
            assert_eq!(self.call(200, "DELETE", &path, &Value::Null)["status"], "cancelled");
        }
    }

    /// Acknowledges all that waits, and sleeps for good.
    pub(super) fn settle(&self) {
        self.call(200, "DELETE", "/api/v1/push", &Value::Null);
        let path = format!("/api/v1/messages/receive/{}", in_path(&self.id));
        support::within(60, || {
            let waiting = self.call(200, "GET", &path, &Value::Null);
            let all = waiting.as_array().unwrap();
            let seq =
                |message: &Value| json!({"priority": message["priority"], "seq": message["seq"]});
            let seqs: Vec<Value> = all.iter().map(seq).collect();
            if all.is_empty() {
                return Ok(());
            }
            self.post(200, "/api/v1/messages/acknowledge", &json!({"seqs": seqs}));
            Err(all.len())
        });
    }
}

/// A part of a path as clients write it.
fn in_path(text: &str) -> String {
    text.replace('é', "%C3%A9")
}

/// Says all of it. What it leaves waits for whoever is answered; the last one hears what became of it.
pub(super) fn speak(nodes: &[Node], token: &str, marks: &mut Marks) -> [Phone; 3] {
    let mut alice =
        Phone::new(&nodes[0], marks, ["alice", "alice's public key", "alice's API key"]);
    let bob = Phone::new(&nodes[1], marks, ["bob", "bob's public key", "bob's API key"]);
    let carol = Phone::new(&nodes[2], marks, ["carol", "carol's public key", "carol's API key"]);
    push(&alice, &carol, marks);
    contacts(&bob, &carol, marks);
    registrations(&nodes[1], token, marks);
    person(&nodes[2], marks);
    refused(&alice, marks);
    sockets(&alice, &bob, &carol, marks);
    stream(&bob);
    messages(&mut alice, &bob, marks);
    files(&mut alice, &bob, marks);
    [bob, carol, alice]
}

fn letter(to: &str, id: &str, content: &str) -> Value {
    json!({"recipient_id": to, "message_id": id, "content": STANDARD.encode(content)})
}

fn messages(alice: &mut Phone, bob: &Phone, marks: &mut Marks) {
    let id = marks.add("message id", Life::Message);
    let content = marks.add("content", Life::Message);
    let mut sent = letter(&bob.id, &id, &content);
    sent["caption"] = marks.add("field of a message", Life::Message).into();
    sent["receipt"] = true.into();
    let send = "/api/v1/messages/send";
    alice.post(202, send, &sent);
    assert_eq!(alice.post(202, send, &sent)["duplicate"], true);
    let other = marks.add("content of a conflict", Life::Passing);
    alice.post(409, send, &letter(&bob.id, &id, &other));
    let asked =
        format!("/api/v1/messages/{}/status?recipient_id={}", in_path(&id), in_path(&bob.id));
    assert_eq!(alice.call(200, "GET", &asked, &Value::Null)["status"], "queued");

    let large = marks.add("large content", Life::Message) + &"0".repeat(LARGE);
    alice.post(202, send, &letter(&bob.id, "large", &large));

    // Nobody has this id.
    let nobody = marks.add("id of nobody", Life::None);
    let content = marks.add("content for nobody", Life::Message);
    alice.post(202, send, &letter(&nobody, "lost", &content));
    alice.sent.push(("lost".to_owned(), nobody));
}

fn files(alice: &mut Phone, bob: &Phone, marks: &mut Marks) {
    let mut data = |name| STANDARD.encode(marks.add(name, Life::Message) + &"0".repeat(9_000));
    let (whole, first, last) = (data("file"), data("first chunk"), data("last chunk"));
    let id = marks.add("upload id", Life::Message);
    let mut file = json!({
        "recipient_id": bob.id, "file_data": whole, "message_id": id,
        "file_name": marks.add("file name", Life::Message),
        "mime_type": marks.add("media type", Life::Message),
    });
    let sent = alice.post(202, "/api/v1/files/send", &file);
    let path = format!("/api/v1/files/{}", sent["file_id"].as_str().unwrap());
    assert!(bob.call(200, "GET", &path, &Value::Null).as_str().unwrap().ends_with("000"));
    alice.sent.push((id, bob.id.clone()));

    let id = marks.add("id of chunks", Life::Message);
    let name = marks.add("name of chunks", Life::Message);
    for (index, data) in [first, last].into_iter().enumerate() {
        file = json!({
            "message_id": id, "chunk_index": index, "total_chunks": 2, "chunk_data": data,
            "file_name": name,
        });
        alice.post(200, "/api/v1/files/chunk", &file);
    }
    // Whoever gets a message under the same id gets the file.
    let reader = marks.add("reader without a key", Life::Message);
    alice.post(202, "/api/v1/messages/send", &letter(&reader, &id, "a film"));
    alice.sent.push((id, reader));
}

/// Wakes a phone by a push service on this machine.
fn push(alice: &Phone, carol: &Phone, marks: &mut Marks) {
    // Those of RFC 8291, section 5.
    let key =
        "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4";
    let secret = "BTBZMqHH6r4Tts7J_aSIgg";
    marks.note("push key", Life::None, key);
    marks.note("push secret", Life::None, secret);
    let path = marks.add_ascii("address at the push service", Life::Message);
    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    // As long as real ones, which do not fit into a page of rows.
    let endpoint = format!("http://{}/{path}{}", service.local_addr().unwrap(), "0".repeat(250));
    let body = json!({"endpoint": endpoint, "keys": {"p256dh": key, "auth": secret}});
    carol.call(200, "PUT", "/api/v1/push", &body);
    assert_eq!(carol.call(200, "GET", "/api/v1/push", &Value::Null)["endpoint"], endpoint);
    let content = marks.add("content that wakes", Life::Message);
    alice.post(202, "/api/v1/messages/send", &letter(&carol.id, "wake up", &content));
    service.set_nonblocking(true).unwrap();
    let (mut stream, _) = support::within(60, || service.accept());
    stream.set_nonblocking(false).unwrap();
    let mut request = [0; 4096];
    let length = stream.read(&mut request).unwrap();
    assert!(String::from_utf8_lossy(&request[..length]).contains(&path));
    stream.write_all(b"HTTP/1.1 201 Created\r\ncontent-length: 0\r\n\r\n").unwrap();
}

fn contacts(bob: &Phone, carol: &Phone, marks: &mut Marks) {
    let of = |id: &str| format!("/api/v1/contacts/{}", in_path(id));
    let friend = of(&marks.add("friend", Life::None));
    bob.call(200, "PUT", &friend, &json!({"state": "approved"}));
    assert_eq!(bob.call(200, "GET", &friend, &Value::Null)["state"], "approved");
    bob.call(200, "PUT", &of(&carol.id), &json!({"state": "blocked"}));
    let content = marks.add("content that is not accepted", Life::Passing);
    carol.post(403, "/api/v1/messages/send", &letter(&bob.id, "refused", &content));
}

fn registrations(node: &Node, token: &str, marks: &mut Marks) {
    let (admin, door) = (HttpNode::new(&node.admin_url), HttpNode::new(&node.url));
    let note = marks.add("note of an invitation", Life::Device);
    let invitation = json!({"seconds": 600, "note": note}).to_string();
    let (_, invited) = admin.post("/admin/v1/invitations", token, &invitation).unwrap();
    let invitation = invited["token"].as_str().unwrap();
    marks.note("invitation", Life::None, invitation);
    let path = format!("/invited/{invitation}/api/v1/auth/register");
    let id = marks.add("dora", Life::Device);
    let register = |key: &str, more: Value| {
        let mut body = json!({"device_id": id, "public_key": STANDARD.encode(key)});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        door.post(&path, "", &body.to_string()).unwrap()
    };
    let key = marks.add("dora's public key", Life::Passing);
    let asked = format!("/api/v1/auth/challenge?device_id={}", in_path(&id));
    let (_, challenge) = door.get(&asked, "").unwrap();
    let challenge = challenge["challenge"].as_str().unwrap();
    marks.note("challenge", Life::None, challenge);
    let signature = marks.add("signature", Life::None);
    let signed = json!({"signature": STANDARD.encode(signature), "challenge": challenge});
    assert_eq!(register(&key, signed).0, 401);
    let (_, registered) = register(&key, json!({}));
    let old = registered["api_key"].as_str().unwrap();
    marks.note("dora's API key", Life::None, old);
    let (_, rotated) = door.post("/api/v1/auth/rotate", old, "").unwrap();
    marks.note("dora's next API key", Life::None, rotated["api_key"].as_str().unwrap());

    // Her next phone, which an operator lets in.
    let next = marks.add("dora's next public key", Life::Device);
    let (status, taken) = register(&next, json!({}));
    assert_eq!(status, 409, "{taken}");
    let release = json!({"code": taken["release_code"], "device": id}).to_string();
    let (status, released) = admin.post("/admin/v1/devices/release", token, &release).unwrap();
    assert_eq!(status, 200, "{released}");
}

/// Somebody gets a lost phone's id back by a recovery code, and links a tablet with the new one.
fn person(node: &Node, marks: &mut Marks) {
    let door = HttpNode::new(&node.url);
    // A call with the proof of the key of this seed.
    let proven = |(id, seed): (&str, u8), method, path, key: &Value, mut body: Value| {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let asked = format!("/api/v1/auth/challenge?device_id={}", in_path(id));
        let (_, asked) = door.get(&asked, "").unwrap();
        let signature = pair.sign(asked["text"].as_str().unwrap().as_bytes());
        body["device_id"] = id.into();
        body["public_key"] = STANDARD.encode(pair.public_key()).into();
        body["signature"] = STANDARD.encode(signature).into();
        body["challenge"] = asked["challenge"].clone();
        let key = key["api_key"].as_str().unwrap_or_default();
        let (status, answer) = door.ask(method, path, key, &body.to_string()).unwrap();
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    };
    let register = |who, body| proven(who, "POST", "/api/v1/auth/register", &Value::Null, body);
    let ids = ["erin's phone", "erin's tablet"].map(|name| marks.add(name, Life::Device));
    let (lost, phone, tablet) = ((&*ids[0], 1), (&*ids[0], 2), (&*ids[1], 3));
    let code = marks.add_ascii("recovery code", Life::None);
    let groups: Vec<_> = (0..code.len()).step_by(4).map(|at| &code[at..at + 4]).collect();
    let on_paper = groups.join("-");
    marks.note("recovery code on paper", Life::None, &on_paper);
    let key = register(lost, json!({}));
    proven(lost, "PUT", "/api/v1/auth/recovery", &key, json!({"new_code": code}));
    let key = register(phone, json!({"recovery_code": on_paper}));
    marks.note("recovered API key", Life::None, key["api_key"].as_str().unwrap());

    let link = "/api/v1/devices/link";
    let keys = marks.add("keys of a link", Life::Device);
    let shown = proven(phone, "POST", link, &key, json!({"keys": keys}));
    let code = shown["code"].as_str().unwrap();
    marks.note("code of a link", Life::None, code);
    marks.note("digits of a link", Life::None, &code.replace('-', ""));
    let key = register(tablet, json!({}));
    assert_eq!(proven(tablet, "POST", link, &key, json!({"code": code}))["keys"], keys);
}

/// Requests that are wrong, each in its way.
fn refused(alice: &Phone, marks: &mut Marks) {
    let mut mark = |name| marks.add(name, Life::None);
    let send = "/api/v1/messages/send";
    let text = json!({"recipient_id": [mark("id of a wrong type")], "message_id": mark("refused id").repeat(9)});
    alice.post(400, send, &text);
    let path = format!("/api/v1/messages/receive/{}", in_path(&mark("foreign mailbox")));
    alice.call(403, "GET", &path, &Value::Null);
    let path = format!("/{}?token={}", in_path(&mark("unknown path")), in_path(&mark("query")));
    alice.call(404, "GET", &path, &Value::Null);
    let broken = format!("{{\"recipient_id\": \"{}", mark("broken JSON"));
    let (status, _) = alice.door.post(send, &alice.key, &broken).unwrap();
    assert_eq!(status, 400);
    let (status, _) =
        alice.door.post(send, &marks.add_ascii("unknown API key", Life::None), "{}").unwrap();
    assert_eq!(status, 401);
    let key = &alice.key;
    for (status, request) in [
        ("400", format!("GET {} nonsense", marks.add_ascii("no HTTP", Life::None))),
        (
            "401",
            format!(
                "GET /api/v1/push HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {key}\r\nx-mosa-timestamp: {}",
                marks.add_ascii("no timestamp", Life::None),
            ),
        ),
        (
            "406",
            format!(
                "GET /api/v1/push HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {key}\r\naccept: {}",
                marks.add_ascii("unknown type", Life::None),
            ),
        ),
    ] {
        let mut stream = TcpStream::connect(alice.door.address()).unwrap();
        write!(stream, "{request}\r\nconnection: close\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
    }
}

/// A connection of another make.
struct Socket {
    line: WebSocket<TcpStream>,
    is_packed: bool,
}

impl Socket {
    fn dial(phone: &Phone, is_packed: bool) -> Self {
        let address = phone.door.address();
        let mut request = format!("ws://{address}/ws").into_client_request().unwrap();
        if is_packed {
            let protocol = "mosa.v1.msgpack".parse().unwrap();
            request.headers_mut().insert("sec-websocket-protocol", protocol);
        }
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        let (line, _) = tungstenite::client(request, stream).unwrap();
        Self { line, is_packed }
    }

    fn open(phone: &Phone, is_packed: bool) -> Self {
        let mut socket = Self::dial(phone, is_packed);
        socket.say(&json!({"type": "auth", "token": phone.key, "ack": "explicit"}));
        socket.hear("auth_success");
        socket
    }

    fn say(&mut self, frame: &Value) {
        let frame = match self.is_packed {
            true => Message::binary(rmp_serde::to_vec_named(frame).unwrap()),
            false => Message::text(frame.to_string()),
        };
        self.line.send(frame).unwrap();
    }

    /// Reads until something comes that has this in it.
    fn hear(&mut self, part: &str) {
        loop {
            let data = self.line.read().unwrap().into_data();
            if data.windows(part.len()).any(|window| window == part.as_bytes()) {
                return;
            }
        }
    }
}

fn sockets(alice: &Phone, bob: &Phone, carol: &Phone, marks: &mut Marks) {
    let mut mark = |name, life| marks.add(name, life);
    let (mut text, mut packed) = (Socket::open(alice, false), Socket::open(bob, true));
    let id = mark("id of a frame", Life::Message);
    let mut frame = letter(&bob.id, &id, &mark("content of a frame", Life::Message));
    frame["type"] = "message".into();
    frame["note"] = mark("field of a frame", Life::Message).into();
    text.say(&frame);
    text.hear("accepted");
    packed.hear(frame["note"].as_str().unwrap());
    let id = mark("id of MessagePack", Life::Message);
    let mut frame = letter(&alice.id, &id, &mark("content of MessagePack", Life::Message));
    frame["type"] = "message".into();
    packed.say(&frame);
    packed.hear("accepted");
    text.hear(frame["content"].as_str().unwrap());

    for kind in ["audio_stream", "video_signal"] {
        let data = mark(kind, Life::None);
        text.say(&json!({"type": kind, "recipient_id": bob.id, "data": data}));
        packed.hear(&data);
    }
    let nobody = mark("id of nobody who is called", Life::None);
    text.say(&json!({"type": "video_signal", "recipient_id": nobody, "data": "x"}));

    text.say(&json!({"type": "attach", "token": carol.key}));
    text.hear("attached");
    let foreign = mark("id that is not attached", Life::None);
    text.say(
        &json!({"type": "message", "recipient_id": bob.id, "sender_id": foreign, "content": ""}),
    );
    text.hear("not_attached");
    text.say(&json!({"type": mark("type of a frame", Life::None)}));
    text.hear("unknown_type");
    text.say(&json!({"type": "ack", "message_ids": [mark("id to acknowledge", Life::None)]}));
    text.line.send(Message::text(format!("{{{}", mark("broken frame", Life::None)))).unwrap();
    while text.line.read().is_ok() {}
    let mut stranger = Socket::dial(bob, false);
    stranger.say(&json!({"type": "auth", "token": mark("token of a stranger", Life::None)}));
    stranger.hear("auth_error");
}

/// Server-Sent Events.
fn stream(bob: &Phone) {
    let address = bob.door.address();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    let path = "/api/v1/messages/stream";
    let key = &bob.key;
    write!(stream, "GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {key}\r\n\r\n")
        .unwrap();
    let (mut heard, mut part) = (String::new(), [0; 4096]);
    while !heard.contains("\"content\"") {
        let length = stream.read(&mut part).unwrap();
        assert!(length > 0, "{heard}");
        heard.push_str(&String::from_utf8_lossy(&part[..length]));
    }
}
