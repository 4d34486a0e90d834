//! Regression tests for attacks that once succeeded, run against three real nodes.
//!
//! Each attack must fail, and Alice must still be able to send to Bob through every node. Attacks
//! that exhaust memory with many clients are in
//! `chaos-tests/tests/scenarios/resource_exhaustion.rs`.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{
    AckMode, ApiKey, Client, ClientConfig, ClientEvent, DeviceKey, EphemeralKind, EventStream,
    MessageSender, OutgoingMessage,
};
use heliograph_cluster_api::{AcceptPolicy, ContactState, model::DeviceId};
use heliograph_http_testkit::raw;
use heliograph_testkit::{eventually_blocking, secs};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::support::{self, DevCluster, HttpClient, PUBLIC_KEY};

const REGISTER_PATH: &str = "/api/v1/auth/register";
const SEND_PATH: &str = "/api/v1/messages/send";
const ACK_PATH: &str = "/api/v1/messages/acknowledge";

/// Limits that are low enough to reach with a few requests. By default, `heliograph dev` does not
/// limit senders.
const LIMITS: [(&str, &str); 3] = [
    ("HELIOGRAPH_TEST_HOOKS__SENDER_SIZE", "1MiB"),
    ("HELIOGRAPH_TEST_HOOKS__MAILBOX_MESSAGES", "100"),
    ("HELIOGRAPH_TEST_HOOKS__SENDER_SHARE", "10"),
];

/// Three nodes, and the API keys of two legitimate devices that registered before the attacks.
struct Fixture {
    nodes: Vec<HttpClient>,
    alice: String,
    bob: String,
}

impl Fixture {
    fn new(nodes: Vec<HttpClient>) -> Self {
        let (alice, bob) = (nodes[0].register("alice"), nodes[1].register("bob"));
        Self { nodes, alice, bob }
    }

    fn send(&self, index: usize, key: &str, [to, id, content]: [&str; 3]) -> (u16, Value) {
        let body = json!({
            "recipient_id": to, "message_id": id, "content": content,
            "ttl_seconds": 90 * 24 * 60 * 60,
        });
        self.nodes[index % 3].post(SEND_PATH, key, &body.to_string()).unwrap()
    }

    fn pending(&self, index: usize, device: &str, key: &str) -> (u16, Value) {
        self.nodes[index].get(&format!("/api/v1/messages/receive/{device}"), key).unwrap()
    }

    /// Returns the unacknowledged messages from Alice in Bob's mailbox, in delivery order.
    fn messages_from_alice(&self) -> Vec<Value> {
        let (_, pending) = self.pending(1, "bob", &self.bob);
        let messages = pending.as_array().unwrap().iter();
        messages.filter(|message| message["sender_id"] == "alice").cloned().collect()
    }

    /// Acknowledges `messages` as Bob.
    fn acknowledge(&self, messages: &[Value]) {
        let ids: Vec<&Value> = messages.iter().map(|message| &message["message_id"]).collect();
        let body = json!({ "message_ids": ids }).to_string();
        let (_, response) = self.nodes[2].post(ACK_PATH, &self.bob, &body).unwrap();
        assert_eq!(response["acknowledged"], messages.len(), "{response}");
    }

    /// Asserts that Alice can send through each node and that Bob receives every message.
    fn assert_delivery_works(&self, after: &str) {
        for index in 0..3 {
            let id = format!("{after}, {index}");
            let sent = self.send(index, &self.alice, ["bob", &id, "aGVsbG8="]);
            assert_eq!(sent.0, 202, "{id}: {}", sent.1);
        }
        let received = self.messages_from_alice();
        assert_eq!(received.len(), 3, "expected 3 messages after {after}: {received:?}");
        self.acknowledge(&received);
    }

    /// Waits until every node rejects the API key.
    fn wait_for_key_revoked(&self, device: &str, key: &str) {
        for index in 0..3 {
            eventually_blocking(secs(10), || match self.pending(index, device, key) {
                (401, _) => Ok(()),
                other => Err((index, other)),
            });
        }
    }

    /// Sends a registration that must be rejected. Returns the HTTP status and the error code.
    fn register_rejected(&self, index: usize, registration: &Value) -> (u16, Value) {
        let response =
            self.nodes[index].post(REGISTER_PATH, "", &registration.to_string()).unwrap();
        assert!(response.1["api_key"].is_null(), "{registration}");
        (response.0, response.1["code"].clone())
    }

    fn client(&self, index: usize, key: &str) -> Client {
        let url = format!("http://{}", self.nodes[index].address());
        Client::new(&url, &ClientConfig::default()).unwrap().with_key(ApiKey::from_text(key))
    }
}

#[test]
#[ignore = "slow"]
fn known_attacks_fail_without_disrupting_delivery() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &LIMITS);
    let nodes = dev.wait_until_ready();
    let fixture = Fixture::new(nodes.iter().map(|node| HttpClient::new(&node.url)).collect());
    let attack = |name, attack: fn(&Fixture)| {
        attack(&fixture);
        fixture.assert_delivery_works(name);
    };
    attack("messages to unregistered ids", flood_unregistered_ids);
    attack("files to an unregistered id", upload_to_unregistered_id);
    attack("mailbox flood", flood_mailbox);
    attack("replayed registration", replay_registration);
    attack("registration with a victim's key", register_with_victim_public_key);
    attack("settings on a squatted id", poison_squatted_id);
    attack("evicted API key", use_evicted_api_key);
    attack("partial request bodies", send_partial_bodies);
    attack("squatted message ids", squat_message_ids);
    attack("confusable ids", register_confusable_ids);
    attack("concurrent confusable ids", race_confusable_ids);
    attack("calls", send_unsolicited_calls);
}

/// Attack: fills storage with large, long-lived messages to device ids that are not registered.
fn flood_unregistered_ids(fixture: &Fixture) {
    let hoarder = fixture.nodes[0].register("hoarder");
    let content = "A".repeat(100_000);
    let mut sent = 0;
    let mut send = |to: &str| {
        sent += 1;
        let (status, response) =
            fixture.send(sent, &hoarder, [to, &format!("hoard {sent}"), &content]);
        (status, response["code"].clone())
    };
    let results = [(); 2].map(|()| send("nobody"));
    assert_eq!(results[0].0, 202, "the first message to an unregistered id should be accepted");
    assert_eq!(
        results[1],
        (429, json!("mailbox_full")),
        "a sender should be limited to its share of the mailbox"
    );
    let mut others = 0;
    eventually_blocking(secs(20), || {
        others += 1;
        match send(&format!("nobody-{others}")) {
            (429, code) if code == "sender_quota_exceeded" => Ok(()),
            other => Err(other),
        }
    });
}

/// Attack: uploads files to an unregistered id. Each file fits the sender's share of the quota, but
/// together they exceed it.
fn upload_to_unregistered_id(fixture: &Fixture) {
    let key = fixture.nodes[0].register("uploader");
    let send = |(index, node): (usize, &HttpClient)| {
        let file = json!({
            "recipient_id": "ghost", "message_id": format!("file {index}"), "file_name": "a",
            "mime_type": "image/jpeg", "file_data": "A".repeat(60_000),
        });
        let (status, response) = node.post("/api/v1/files/send", &key, &file.to_string()).unwrap();
        if status < 300 { Value::Null } else { response["code"].clone() }
    };
    let error_codes: Vec<_> = fixture.nodes.iter().enumerate().map(send).collect();
    assert_eq!(error_codes, [Value::Null, Value::Null, json!("mailbox_full")]);
}

/// Attack: fills Bob's mailbox to block messages from other senders.
fn flood_mailbox(fixture: &Fixture) {
    let flooder = fixture.nodes[1].register("flood");
    let mut responses = (0..20)
        .map(|number| fixture.send(number, &flooder, ["bob", &format!("junk {number}"), "AAAA"]));
    let rejected = responses
        .find(|(status, _)| *status != 202)
        .expect("20 messages exceed the sender's 10% share of 100");
    assert_eq!((rejected.0, &rejected.1["code"]), (429, &json!("mailbox_full")));
}

/// Attack: takes over a device by replaying its signed registration, or a signature that it made
/// for another gateway.
fn replay_registration(fixture: &Fixture) {
    let key = DeviceKey::from_secret(&[7; 32]);
    let challenge = |index: usize| {
        fixture.nodes[index].get("/api/v1/auth/challenge?device_id=dora", "").unwrap().1
    };
    let signed = |text: &str, issued: &Value| {
        json!({
            "device_id": "dora", "public_key": STANDARD.encode(key.public_key()),
            "signature": STANDARD.encode(key.sign(text.as_bytes())),
            "challenge": issued["challenge"],
        })
    };
    let issued = challenge(0);
    let captured = signed(issued["text"].as_str().unwrap(), &issued);
    let (status, registered) =
        fixture.nodes[1].post(REGISTER_PATH, "", &captured.to_string()).unwrap();
    assert_eq!(status, 200, "{registered}");
    let invalid = (401, json!("signature_invalid"));
    (0..3).for_each(|index| {
        assert_eq!(
            fixture.register_rejected(index, &captured),
            invalid,
            "a signed challenge should be valid only once"
        )
    });

    // Simulate a malicious server that fetches an authentication challenge from this server and
    // passes it to the device. The device's signature then includes the malicious server's name, so
    // this server must reject the signature.
    let issued = challenge(2);
    let (gateway_name, rest) = issued["text"].as_str().unwrap().split_once('\n').unwrap();
    let for_other_gateway = signed(&format!("relay.example.net\n{rest}"), &issued);
    assert_eq!(fixture.register_rejected(2, &for_other_gateway), invalid);
    let for_this_gateway = signed(&format!("{gateway_name}\n{rest}"), &issued).to_string();
    assert_eq!(
        fixture.nodes[2].post(REGISTER_PATH, "", &for_this_gateway).unwrap().0,
        200,
        "the same challenge should be accepted with the correct gateway name"
    );
    let first = registered["api_key"].as_str().unwrap();
    assert_eq!(fixture.pending(0, "dora", first).0, 200);
}

/// Attack: registers with a victim's public key, which is not secret, to read the victim's
/// messages.
fn register_with_victim_public_key(fixture: &Fixture) {
    let bob_registration = json!({"device_id": "bob", "public_key": PUBLIC_KEY});
    (0..3).for_each(|index| {
        assert_eq!(
            fixture.register_rejected(index, &bob_registration),
            (409, json!("device_taken"))
        )
    });

    // The attacker registers first. The owner then reclaims the id with a signed registration.
    let key = DeviceKey::from_secret(&[8; 32]);
    let carol_registration =
        json!({"device_id": "carol", "public_key": STANDARD.encode(key.public_key())});
    let (_, squatted) =
        fixture.nodes[0].post(REGISTER_PATH, "", &carol_registration.to_string()).unwrap();
    let squatted = squatted["api_key"].as_str().unwrap();
    (0..3).for_each(|index| assert_eq!(fixture.pending(index, "carol", squatted).0, 200));
    let carol = block_on(async {
        fixture.client(1, "").register(&DeviceId::new("carol").unwrap(), &key).await.unwrap()
    });
    fixture.wait_for_key_revoked("carol", squatted);
    assert_eq!(fixture.pending(2, "carol", carol.expose()).0, 200);
}

/// Attack: registers a device id before its real owner does, and changes the device's settings. The
/// attacker blocks messages from Alice and redirects push notifications. When the owner later
/// registers with a signature, these settings must be cleared.
fn poison_squatted_id(fixture: &Fixture) {
    let key = DeviceKey::from_secret(&[9; 32]);
    let dave_registration =
        json!({"device_id": "dave", "public_key": STANDARD.encode(key.public_key())});
    let (_, squatted) =
        fixture.nodes[0].post(REGISTER_PATH, "", &dave_registration.to_string()).unwrap();
    let squatted = squatted["api_key"].as_str().unwrap();
    // The push keys are the examples from RFC 8291, appendix A.
    let push = json!({
        "endpoint": "https://push.invalid/stranger", "auth": "BTBZMqHH6r4Tts7J_aSIgg",
        "p256dh": "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
    });
    let updates = [
        ("contacts/policy", json!({"accept": "listed"})),
        ("contacts/alice", json!({"state": "blocked"})),
        ("push", push.clone()),
    ];
    for (path, body) in updates {
        let response = fixture.nodes[0].request(
            "PUT",
            &format!("/api/v1/{path}"),
            squatted,
            &body.to_string(),
        );
        assert_eq!(response.unwrap().0, 200, "{path}");
    }
    let endpoint = |key| fixture.nodes[2].get("/api/v1/push", key).unwrap().1["endpoint"].clone();
    assert_eq!(endpoint(squatted), push["endpoint"]);
    assert_eq!(fixture.send(1, &fixture.alice, ["dave", "before", "AAAA"]).0, 403);

    let dave = block_on(async {
        fixture.client(1, "").register(&DeviceId::new("dave").unwrap(), &key).await.unwrap()
    });
    assert_eq!(endpoint(dave.expose()), Value::Null);
    assert_eq!(fixture.send(1, &fixture.alice, ["dave", "after", "AAAA"]).0, 202);

    // A legitimate owner must not lose its settings. If a signed registration includes the API key
    // that was used to change the device's settings, those settings are kept.
    let fred_registration =
        json!({"device_id": "fred", "public_key": STANDARD.encode(key.public_key())});
    let (_, own_key) =
        fixture.nodes[0].post(REGISTER_PATH, "", &fred_registration.to_string()).unwrap();
    let own_key = own_key["api_key"].as_str().unwrap();
    fixture.nodes[0]
        .request("PUT", "/api/v1/contacts/alice", own_key, r#"{"state":"blocked"}"#)
        .unwrap();
    block_on(async {
        fixture.client(1, own_key).register(&DeviceId::new("fred").unwrap(), &key).await.unwrap()
    });
    assert_eq!(fixture.send(1, &fixture.alice, ["fred", "still", "AAAA"]).0, 403);
}

/// Attack: keeps using a stolen API key after the device has obtained 8 newer keys, which makes the
/// stolen key invalid. Nodes that have cached the stolen key must reject it too.
fn use_evicted_api_key(fixture: &Fixture) {
    let stolen = fixture.nodes[0].register("erin");
    (0..3).for_each(|index| assert_eq!(fixture.pending(index, "erin", &stolen).0, 200));
    let registration = json!({"device_id": "erin", "public_key": PUBLIC_KEY}).to_string();
    let register_with = |key: &str| {
        let (status, response) = fixture.nodes[1].post(REGISTER_PATH, key, &registration).unwrap();
        assert_eq!(status, 200, "{response}");
        response["api_key"].as_str().unwrap().to_owned()
    };
    // A registration never displaces the API key that proves it.
    let own = register_with(&stolen);
    let newer = [(); 7].map(|()| register_with(&own));
    fixture.wait_for_key_revoked("erin", &stolen);
    for key in newer.iter().chain([&own]) {
        assert_eq!(fixture.pending(0, "erin", key).0, 200, "the 8 newest keys should remain valid");
    }
}

/// Attack: starts large unauthenticated requests so that nodes buffer the bodies. Nodes must reject
/// these requests without reading the body.
fn send_partial_bodies(fixture: &Fixture) {
    for (path, status) in [(SEND_PATH, 401), (REGISTER_PATH, 413)] {
        for node in &fixture.nodes {
            let request =
                support::mosa_request("POST", path, "").json("{").header("content-length", 262_144);
            let mut stream = raw::send_blocking(node.address(), request.to_bytes());
            assert_eq!(raw::read_head_blocking(&mut stream).status, status, "{path}");
        }
    }
}

/// Attack: sends Bob a message with the id that Alice will use next. The goal is that Alice's
/// message is dropped as a duplicate, or that her later messages are blocked.
fn squat_message_ids(fixture: &Fixture) {
    let squatter = fixture.nodes[0].register("squatter");
    assert_eq!(fixture.send(0, &squatter, ["bob", "next", "AAAA"]).0, 202);
    for (index, id) in ["next", "behind it"].into_iter().enumerate() {
        let (status, response) = fixture.send(index, &fixture.alice, ["bob", id, "aGVsbG8="]);
        assert_eq!((status, &response["duplicate"]), (202, &Value::Null), "{id}");
    }
    let received = fixture.messages_from_alice();
    assert_eq!(
        (received.len(), &received[1]["message_id"]),
        (2, &json!("behind it")),
        "{received:?}"
    );
    assert_ne!(
        received[0]["message_id"], "next",
        "Alice's message should get an id that differs from the attacker's"
    );
    fixture.acknowledge(&received);
    let (_, pending) = fixture.pending(0, "bob", &fixture.bob);
    let is_squatted = |message: &Value| message["message_id"] == "next";
    assert!(
        pending.as_array().unwrap().iter().any(is_squatted),
        "the attacker's message should still be pending"
    );
}

/// Attack: registers device ids that look like `alice`. The first starts with a Cyrillic letter.
fn register_confusable_ids(fixture: &Fixture) {
    for (index, confusable) in ["\u{430}lice", "A1ice"].into_iter().enumerate() {
        let body = json!({"device_id": confusable, "public_key": PUBLIC_KEY}).to_string();
        let (status, problem) = fixture.nodes[index + 1].post(REGISTER_PATH, "", &body).unwrap();
        let detail = problem["errors"][0]["detail"].as_str().unwrap_or_default();
        assert!(status == 400 && detail.contains("too similar"), "{confusable}: {problem}");
    }
}

/// Attack: registers confusable device ids concurrently, each on a different node.
fn race_confusable_ids(fixture: &Fixture) {
    for round in 2..6 {
        let mut statuses = std::thread::scope(|scope| {
            let register = |(node, name)| {
                let body = json!({"device_id": format!("{name}{round}"), "public_key": PUBLIC_KEY});
                scope.spawn(move || {
                    HttpClient::post(node, REGISTER_PATH, "", &body.to_string()).unwrap().0
                })
            };
            let threads: Vec<_> =
                fixture.nodes.iter().zip(["paul", "pau1", "PAUL"]).map(register).collect();
            threads.into_iter().map(|handle| handle.join().unwrap()).collect::<Vec<_>>()
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 400, 400]);
    }
}

/// Attack: calls devices that have not approved the caller, and uses calls to detect which devices
/// are online.
fn send_unsolicited_calls(fixture: &Fixture) {
    let [attacker, friend] = ["stranger", "friend"].map(|name| fixture.nodes[0].register(name));
    let id = |name: &str| DeviceId::new(name).unwrap();
    let approved = Some(ContactState::Approved);
    block_on(async {
        let bob = fixture.client(2, &fixture.bob);
        bob.set_contact_policy(AcceptPolicy::Contacted).await.unwrap();
        bob.set_contact(&id("alice"), approved).await.unwrap();
        let (_bob, mut bob_events) = bob.connect(AckMode::Explicit).await.unwrap();
        let (alice, _alice_events) =
            fixture.client(1, &fixture.alice).connect(AckMode::Explicit).await.unwrap();
        let (attacker, mut attacker_events) =
            fixture.client(0, &attacker).connect(AckMode::Explicit).await.unwrap();

        // Alice sends a video call frame to Bob repeatedly until one arrives. Frames are dropped
        // until her node has learned which node Bob is connected to.
        send_call_frame(&alice, &id("bob"), "hello").await;
        while timeout(Duration::from_millis(100), next_call_frame(&mut bob_events)).await.is_err() {
            send_call_frame(&alice, &id("bob"), "hello").await;
        }
        send_call_frame(&attacker, &id("bob"), "it is me").await;
        // Send an ordinary message after the attacker's video call frame, and wait for the
        // response. A node processes each connection's frames in order, so the response proves that
        // the call frame has been processed.
        let rejected = attacker.send(&OutgoingMessage::new(id("bob"), "x")).await.unwrap_err();
        assert!(rejected.to_string().contains("not_accepted"), "{rejected}");
        send_call_frame(&alice, &id("bob"), "goodbye").await;
        loop {
            let data = next_call_frame(&mut bob_events).await;
            if data == "goodbye" {
                break;
            }
            assert_eq!(data, "hello");
        }

        // The attacker calls two offline devices, `scout` and `friend`. Only `friend` has approved
        // the attacker as a contact. The attacker must therefore get an "unavailable" notice for
        // `friend`, but none for `scout`.
        send_call_frame(&attacker, &id("scout"), "are you there?").await;
        attacker.send(&OutgoingMessage::new(id("scout"), "x")).await.unwrap();
        fixture.client(1, &friend).set_contact(&id("stranger"), approved).await.unwrap();
        send_call_frame(&attacker, &id("friend"), "are you there?").await;
        assert_eq!(attacker_events.next().await, Some(ClientEvent::Unavailable(id("friend"))));
    });
}

async fn send_call_frame(from: &MessageSender, to: &DeviceId, data: &str) {
    let fields = Map::from_iter([("data".to_owned(), data.into())]);
    from.send_ephemeral(EphemeralKind::Video, to, fields).await.unwrap();
}

/// Waits for the next video or audio call frame (a frame that the relay forwards without storing
/// it), and returns its `data` field.
async fn next_call_frame(events: &mut EventStream) -> Value {
    loop {
        match events.next().await.expect("the connection should stay open") {
            ClientEvent::Ephemeral(frame) => return frame["data"].clone(),
            ClientEvent::Closed(code) => {
                panic!("connection closed unexpectedly with code {code:?}")
            }
            _ => {}
        }
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        timeout(Duration::from_secs(60), future).await.expect("should finish within 60 s")
    })
}
