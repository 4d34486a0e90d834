//! What strangers once did to a running cluster, done again to three real nodes: each attack fails, and Alice goes on
//! writing to Bob over all of them. Crowds, and what they take of a node's memory, are in
//! `chaos-tests/tests/scenarios/resource_exhaustion.rs`.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{
    AckMode, ApiKey, Client, ClientConfig, ClientEvent, DeviceKey, EphemeralKind, EventStream,
    MessageSender, OutgoingMessage,
};
use heliograph_cluster_api::{AcceptPolicy, ContactState, model::DeviceId};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::support::{self, DevCluster, HttpClient, PUBLIC_KEY};

const REGISTER_PATH: &str = "/api/v1/auth/register";
const SEND_PATH: &str = "/api/v1/messages/send";
const ACK_PATH: &str = "/api/v1/messages/acknowledge";

/// What few requests reach. `dev` bounds no sender by itself.
const LIMITS: [(&str, &str); 3] = [
    ("HELIOGRAPH_LIMITS__SENDER_SIZE", "1MiB"),
    ("HELIOGRAPH_LIMITS__MAILBOX_MESSAGES", "100"),
    ("HELIOGRAPH_LIMITS__SENDER_SHARE", "10"),
];

/// Three nodes, and the API keys of two who were there before the strangers.
struct Fixture {
    nodes: Vec<HttpClient>,
    alice: String,
    bob: String,
}

impl Fixture {
    fn new(nodes: Vec<HttpClient>) -> Self {
        // Until each node knows that the others can do all that it can.
        let scout = nodes[0].register("scout");
        for node in &nodes {
            support::eventually(30, || match node.get("/api/v1/contacts/policy", &scout) {
                Some((200, _)) => Ok(()),
                other => Err(other),
            });
        }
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

    /// What Bob reads of Alice's, in its order.
    fn messages_from_alice(&self) -> Vec<Value> {
        let (_, pending) = self.pending(1, "bob", &self.bob);
        let messages = pending.as_array().unwrap().iter();
        messages.filter(|message| message["sender_id"] == "alice").cloned().collect()
    }

    /// Bob acknowledges what he has of Alice.
    fn acknowledge(&self, messages: &[Value]) {
        let ids: Vec<&Value> = messages.iter().map(|message| &message["message_id"]).collect();
        let body = json!({ "message_ids": ids }).to_string();
        let (_, response) = self.nodes[2].post(ACK_PATH, &self.bob, &body).unwrap();
        assert_eq!(response["acknowledged"], messages.len(), "{response}");
    }

    /// Alice writes through each node, and Bob has all of it.
    fn assert_delivery_works(&self, after: &str) {
        for index in 0..3 {
            let id = format!("{after}, {index}");
            let sent = self.send(index, &self.alice, ["bob", &id, "aGVsbG8="]);
            assert_eq!(sent.0, 202, "{id}: {}", sent.1);
        }
        let received = self.messages_from_alice();
        assert_eq!(received.len(), 3, "after {after}: {received:?}");
        self.acknowledge(&received);
    }

    /// No node takes this API key any more, within moments.
    fn wait_for_key_revoked(&self, device: &str, key: &str) {
        for index in 0..3 {
            support::eventually(10, || match self.pending(index, device, key) {
                (401, _) => Ok(()),
                other => Err((index, other)),
            });
        }
    }

    /// A registration that says this, and the code of its refusal.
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
fn known_attacks_fail_without_disrupting_delivery() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = DevCluster::start_with_env(dir.path(), 3, &LIMITS);
    let nodes = dev.wait_until_ready();
    let fixture = Fixture::new(nodes.iter().map(|node| HttpClient::new(&node.url)).collect());
    let attack = |name, attack: fn(&Fixture)| {
        attack(&fixture);
        fixture.assert_delivery_works(name);
    };
    attack("messages to nobody", flood_unregistered_ids);
    attack("files to nobody", upload_to_unregistered_id);
    attack("a flood", flood_mailbox);
    attack("a registration that was heard", replay_registration);
    attack("public keys of others", register_with_victim_public_key);
    attack("what a squatter said", poison_squatted_id);
    attack("a ninth API key", use_evicted_api_key);
    attack("half-sent bodies", send_partial_bodies);
    attack("ids of others' messages", squat_message_ids);
    attack("ids that look alike", register_confusable_ids);
    attack("ids that look alike, at once", race_confusable_ids);
    attack("calls", send_unsolicited_calls);
}

/// Has as much as possible wait, as long as possible, for ids that do not exist.
fn flood_unregistered_ids(fixture: &Fixture) {
    let hoarder = fixture.nodes[0].register("hoarder");
    let content = "A".repeat(400_000);
    let mut sent = 0;
    let mut send = |to: &str| {
        sent += 1;
        let (status, response) =
            fixture.send(sent, &hoarder, [to, &format!("hoard {sent}"), &content]);
        (status, response["code"].clone())
    };
    let results = [(); 2].map(|()| send("nobody"));
    assert_eq!(results[0].0, 202, "there is room for who is about to register");
    assert_eq!(results[1], (429, json!("mailbox_full")), "one sender gets only its share");
    let mut others = 0;
    support::eventually(20, || {
        others += 1;
        match send(&format!("nobody-{others}")) {
            (429, code) if code == "sender_quota_exceeded" => Ok(()),
            other => Err(other),
        }
    });
}

/// Has files wait for an id that nobody registered, each of which would fit by itself.
fn upload_to_unregistered_id(fixture: &Fixture) {
    let key = fixture.nodes[0].register("uploader");
    let send = |(index, node): (usize, &HttpClient)| {
        let file = json!({
            "recipient_id": "ghost", "message_id": format!("file {index}"), "file_name": "a",
            "mime_type": "image/jpeg", "file_data": "A".repeat(600_000),
        });
        let (status, response) = node.post("/api/v1/files/send", &key, &file.to_string()).unwrap();
        if status < 300 { Value::Null } else { response["code"].clone() }
    };
    let error_codes: Vec<_> = fixture.nodes.iter().enumerate().map(send).collect();
    assert_eq!(error_codes, [Value::Null, Value::Null, json!("mailbox_full")]);
}

/// Fills Bob's mailbox, so that nothing of anybody else gets in.
fn flood_mailbox(fixture: &Fixture) {
    let flooder = fixture.nodes[1].register("flood");
    let mut responses = (0..20)
        .map(|number| fixture.send(number, &flooder, ["bob", &format!("junk {number}"), "AAAA"]));
    let rejected = responses.find(|(status, _)| *status != 202).expect("a tenth of 100 is less");
    assert_eq!((rejected.0, &rejected.1["code"]), (429, &json!("mailbox_full")));
}

/// Repeats what a device signed, here and for another gateway, to take it over.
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
        assert_eq!(fixture.register_rejected(index, &captured), invalid, "it works once")
    });

    // Another gateway has her sign in its own name what this one asked for.
    let issued = challenge(2);
    let (gateway_name, rest) = issued["text"].as_str().unwrap().split_once('\n').unwrap();
    let for_other_gateway = signed(&format!("relay.example.net\n{rest}"), &issued);
    assert_eq!(fixture.register_rejected(2, &for_other_gateway), invalid);
    let for_this_gateway = signed(&format!("{gateway_name}\n{rest}"), &issued).to_string();
    assert_eq!(
        fixture.nodes[2].post(REGISTER_PATH, "", &for_this_gateway).unwrap().0,
        200,
        "the name is all"
    );
    let first = registered["api_key"].as_str().unwrap();
    assert_eq!(fixture.pending(0, "dora", first).0, 200);
}

/// Sends public keys, which everybody may know, to get at what waits for their owners.
fn register_with_victim_public_key(fixture: &Fixture) {
    let bob_registration = json!({"device_id": "bob", "public_key": PUBLIC_KEY});
    (0..3).for_each(|index| {
        assert_eq!(
            fixture.register_rejected(index, &bob_registration),
            (409, json!("device_taken"))
        )
    });

    // Before the owner comes; she has it back by what only she can do.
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

/// Takes an id first, and has it refuse Alice and wake the stranger. None of it is left once its owner has come.
fn poison_squatted_id(fixture: &Fixture) {
    let key = DeviceKey::from_secret(&[9; 32]);
    let dave_registration =
        json!({"device_id": "dave", "public_key": STANDARD.encode(key.public_key())});
    let (_, squatted) =
        fixture.nodes[0].post(REGISTER_PATH, "", &dave_registration.to_string()).unwrap();
    let squatted = squatted["api_key"].as_str().unwrap();
    // Of RFC 8291, appendix A.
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

    // Who signs later and shows the API key is the one who said it.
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

/// Goes on using a stolen API key that its owner's later ones have pushed out, at nodes that remember it.
fn use_evicted_api_key(fixture: &Fixture) {
    let stolen = fixture.nodes[0].register("erin");
    (0..3).for_each(|index| assert_eq!(fixture.pending(index, "erin", &stolen).0, 200));
    let registration = json!({"device_id": "erin", "public_key": PUBLIC_KEY}).to_string();
    let keys = [(); 8].map(|()| {
        let (status, response) =
            fixture.nodes[1].post(REGISTER_PATH, &stolen, &registration).unwrap();
        assert_eq!(status, 200, "{response}");
        response["api_key"].as_str().unwrap().to_owned()
    });
    fixture.wait_for_key_revoked("erin", &stolen);
    assert_eq!(fixture.pending(0, "erin", &keys[0]).0, 200, "the eight last ones count");
}

/// Begins large bodies without any key, for nodes to keep until the rest comes: they refuse them unread.
fn send_partial_bodies(fixture: &Fixture) {
    for (path, status_line) in [(SEND_PATH, "HTTP/1.1 401"), (REGISTER_PATH, "HTTP/1.1 413")] {
        for node in &fixture.nodes {
            let mut stream = TcpStream::connect(node.address()).unwrap();
            let now = support::unix_seconds();
            write!(
                stream,
                "POST {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {now}\r\n\
                 content-type: application/json\r\ncontent-length: 262144\r\n\r\n{{"
            )
            .unwrap();
            let mut response = [0; 12];
            stream.read_exact(&mut response).unwrap();
            assert_eq!(support::utf8(&response), status_line, "{path}");
        }
    }
}

/// Uses the ids that Alice's messages will have, so that hers are held back, and all that is behind them.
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
    assert_ne!(received[0]["message_id"], "next", "Bob can tell it from the other one");
    fixture.acknowledge(&received);
    let (_, pending) = fixture.pending(0, "bob", &fixture.bob);
    let is_squatted = |message: &Value| message["message_id"] == "next";
    assert!(pending.as_array().unwrap().iter().any(is_squatted), "that one is not acknowledged");
}

/// Registers ids that people read as Alice's; the first begins with a Cyrillic letter.
fn register_confusable_ids(fixture: &Fixture) {
    for (index, confusable) in ["\u{430}lice", "A1ice"].into_iter().enumerate() {
        let body = json!({"device_id": confusable, "public_key": PUBLIC_KEY}).to_string();
        let (status, problem) = fixture.nodes[index + 1].post(REGISTER_PATH, "", &body).unwrap();
        let detail = problem["errors"][0]["detail"].as_str().unwrap_or_default();
        assert!(status == 400 && detail.contains("too similar"), "{confusable}: {problem}");
    }
}

/// Registers them at the same moment, each at another node.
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

/// Calls those who never asked for it, and listens for who is there.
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

        // Until it is known where Bob is.
        send_call_frame(&alice, &id("bob"), "hello").await;
        while timeout(Duration::from_millis(100), next_call_frame(&mut bob_events)).await.is_err() {
            send_call_frame(&alice, &id("bob"), "hello").await;
        }
        send_call_frame(&attacker, &id("bob"), "it is me").await;
        // Which is answered after the call is judged.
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

        // Nobody listens to either of the next two, and only a friend is told so.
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

/// What the next live frame says.
async fn next_call_frame(events: &mut EventStream) -> Value {
    loop {
        match events.next().await.expect("the connection lives") {
            ClientEvent::Ephemeral(frame) => return frame["data"].clone(),
            ClientEvent::Closed(code) => panic!("closed with {code:?}"),
            _ => {}
        }
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(Duration::from_secs(60), future).await.expect("in time") })
}
