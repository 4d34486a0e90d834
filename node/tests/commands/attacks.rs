//! What strangers once did to a running cluster, done again to three real nodes: each attack fails, and Alice goes on
//! writing to Bob over all of them. Crowds, and what they take of a node's memory, are in
//! `chaos-tests/tests/trials/exhaustion.rs`.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_client::{
    Acknowledgement, ApiKey, Client, ClientConfig, DeviceKey, Event, Events, Letter, LiveKind,
    Sender,
};
use heliograph_contracts::{Accepts, ContactState, model::DeviceId};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::support::{self, Dev, HttpNode, PUBLIC_KEY};

const REGISTER: &str = "/api/v1/auth/register";
const SEND: &str = "/api/v1/messages/send";
const ACKNOWLEDGE: &str = "/api/v1/messages/acknowledge";

/// What few requests reach. `dev` bounds no sender by itself.
const LIMITS: [(&str, &str); 3] = [
    ("HELIOGRAPH_LIMITS__SENDER_SIZE", "1MiB"),
    ("HELIOGRAPH_LIMITS__MAILBOX_MESSAGES", "100"),
    ("HELIOGRAPH_LIMITS__SENDER_SHARE", "10"),
];

/// Three nodes, and the API keys of two who were there before the strangers.
struct Town {
    nodes: Vec<HttpNode>,
    alice: String,
    bob: String,
}

impl Town {
    fn new(nodes: Vec<HttpNode>) -> Self {
        // Until each node knows that the others can do all that it can.
        let scout = nodes[0].register("scout");
        for node in &nodes {
            support::within(30, || match node.get("/api/v1/contacts/policy", &scout) {
                Some((200, _)) => Ok(()),
                other => Err(other),
            });
        }
        let (alice, bob) = (nodes[0].register("alice"), nodes[1].register("bob"));
        Self { nodes, alice, bob }
    }

    fn send(&self, at: usize, key: &str, [to, id, content]: [&str; 3]) -> (u16, Value) {
        let body = json!({
            "recipient_id": to, "message_id": id, "content": content,
            "ttl_seconds": 90 * 24 * 60 * 60,
        });
        self.nodes[at % 3].post(SEND, key, &body.to_string()).unwrap()
    }

    fn waiting(&self, at: usize, device: &str, key: &str) -> (u16, Value) {
        self.nodes[at].get(&format!("/api/v1/messages/receive/{device}"), key).unwrap()
    }

    /// What Bob reads of Alice's, in its order.
    fn of_alice(&self) -> Vec<Value> {
        let (_, waiting) = self.waiting(1, "bob", &self.bob);
        let all = waiting.as_array().unwrap().iter();
        all.filter(|message| message["sender_id"] == "alice").cloned().collect()
    }

    /// Bob acknowledges what he has of Alice.
    fn acknowledge(&self, messages: &[Value]) {
        let ids: Vec<&Value> = messages.iter().map(|message| &message["message_id"]).collect();
        let body = json!({ "message_ids": ids }).to_string();
        let (_, answer) = self.nodes[2].post(ACKNOWLEDGE, &self.bob, &body).unwrap();
        assert_eq!(answer["acknowledged"], messages.len(), "{answer}");
    }

    /// Alice writes through each node, and Bob has all of it.
    fn goes_on(&self, after: &str) {
        for at in 0..3 {
            let id = format!("{after}, {at}");
            let sent = self.send(at, &self.alice, ["bob", &id, "aGVsbG8="]);
            assert_eq!(sent.0, 202, "{id}: {}", sent.1);
        }
        let got = self.of_alice();
        assert_eq!(got.len(), 3, "after {after}: {got:?}");
        self.acknowledge(&got);
    }

    /// No node takes this API key any more, within moments.
    fn has_ended(&self, device: &str, key: &str) {
        for at in 0..3 {
            support::within(10, || match self.waiting(at, device, key) {
                (401, _) => Ok(()),
                other => Err((at, other)),
            });
        }
    }

    /// A registration that says this, and the code of its refusal.
    fn refused(&self, at: usize, registration: &Value) -> (u16, Value) {
        let answer = self.nodes[at].post(REGISTER, "", &registration.to_string()).unwrap();
        assert!(answer.1["api_key"].is_null(), "{registration}");
        (answer.0, answer.1["code"].clone())
    }

    fn client(&self, at: usize, key: &str) -> Client {
        let url = format!("http://{}", self.nodes[at].address());
        Client::new(&url, &ClientConfig::default()).unwrap().with_key(ApiKey::from_text(key))
    }
}

#[test]
fn what_strangers_did_to_a_cluster_harms_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Dev::start_with(dir.path(), 3, &LIMITS);
    let nodes = dev.wait_until_ready();
    let town = Town::new(nodes.iter().map(|node| HttpNode::new(&node.url)).collect());
    let attack = |name, attack: fn(&Town)| {
        attack(&town);
        town.goes_on(name);
    };
    attack("messages to nobody", fill_the_cluster);
    attack("files to nobody", send_files_to_nobody);
    attack("a flood", fill_a_mailbox);
    attack("a registration that was heard", repeat_a_registration);
    attack("public keys of others", register_with_keys_of_others);
    attack("what a squatter said", spoil_an_id);
    attack("a ninth API key", use_a_key_that_was_pushed_out);
    attack("half-sent bodies", begin_bodies);
    attack("ids of others' messages", use_ids_of_others);
    attack("ids that look alike", pass_for_another);
    attack("ids that look alike, at once", race_for_a_look);
    attack("calls", call_whoever_is_there);
}

/// Has as much as possible wait, as long as possible, for ids that do not exist.
fn fill_the_cluster(town: &Town) {
    let hoarder = town.nodes[0].register("hoarder");
    let content = "A".repeat(400_000);
    let mut sent = 0;
    let mut send = |to: &str| {
        sent += 1;
        let (status, answer) = town.send(sent, &hoarder, [to, &format!("hoard {sent}"), &content]);
        (status, answer["code"].clone())
    };
    let to_one = [(); 2].map(|()| send("nobody"));
    assert_eq!(to_one[0].0, 202, "there is room for who is about to register");
    assert_eq!(to_one[1], (429, json!("mailbox_full")), "one sender gets only its share");
    let mut others = 0;
    support::within(20, || {
        others += 1;
        match send(&format!("nobody-{others}")) {
            (429, code) if code == "sender_full" => Ok(()),
            other => Err(other),
        }
    });
}

/// Has files wait for an id that nobody registered, each of which would fit by itself.
fn send_files_to_nobody(town: &Town) {
    let key = town.nodes[0].register("uploader");
    let send = |(at, node): (usize, &HttpNode)| {
        let file = json!({
            "recipient_id": "ghost", "message_id": format!("file {at}"), "file_name": "a",
            "mime_type": "image/jpeg", "file_data": "A".repeat(600_000),
        });
        let (status, answer) = node.post("/api/v1/files/send", &key, &file.to_string()).unwrap();
        if status < 300 { Value::Null } else { answer["code"].clone() }
    };
    let refusals: Vec<_> = town.nodes.iter().enumerate().map(send).collect();
    assert_eq!(refusals, [Value::Null, Value::Null, json!("mailbox_full")]);
}

/// Fills Bob's mailbox, so that nothing of anybody else gets in.
fn fill_a_mailbox(town: &Town) {
    let flood = town.nodes[1].register("flood");
    let mut answers =
        (0..20).map(|number| town.send(number, &flood, ["bob", &format!("junk {number}"), "AAAA"]));
    let refused = answers.find(|(status, _)| *status != 202).expect("a tenth of 100 is less");
    assert_eq!((refused.0, &refused.1["code"]), (429, &json!("mailbox_full")));
}

/// Repeats what a device signed, here and for another gateway, to take it over.
fn repeat_a_registration(town: &Town) {
    let key = DeviceKey::from_secret(&[7; 32]);
    let challenge =
        |at: usize| town.nodes[at].get("/api/v1/auth/challenge?device_id=dora", "").unwrap().1;
    let signed = |text: &str, asked: &Value| {
        json!({
            "device_id": "dora", "public_key": STANDARD.encode(key.public()),
            "signature": STANDARD.encode(key.sign(text.as_bytes())),
            "challenge": asked["challenge"],
        })
    };
    let asked = challenge(0);
    let heard = signed(asked["text"].as_str().unwrap(), &asked);
    let (status, registered) = town.nodes[1].post(REGISTER, "", &heard.to_string()).unwrap();
    assert_eq!(status, 200, "{registered}");
    let invalid = (401, json!("signature_invalid"));
    (0..3).for_each(|at| assert_eq!(town.refused(at, &heard), invalid, "it works once"));

    // Another gateway has her sign in its own name what this one asked for.
    let asked = challenge(2);
    let (own_name, rest) = asked["text"].as_str().unwrap().split_once('\n').unwrap();
    let elsewhere = signed(&format!("relay.example.net\n{rest}"), &asked);
    assert_eq!(town.refused(2, &elsewhere), invalid);
    let here = signed(&format!("{own_name}\n{rest}"), &asked).to_string();
    assert_eq!(town.nodes[2].post(REGISTER, "", &here).unwrap().0, 200, "the name is all");
    let first = registered["api_key"].as_str().unwrap();
    assert_eq!(town.waiting(0, "dora", first).0, 200);
}

/// Sends public keys, which everybody may know, to get at what waits for their owners.
fn register_with_keys_of_others(town: &Town) {
    let of_bob = json!({"device_id": "bob", "public_key": PUBLIC_KEY});
    (0..3).for_each(|at| assert_eq!(town.refused(at, &of_bob), (409, json!("device_taken"))));

    // Before the owner comes; she has it back by what only she can do.
    let key = DeviceKey::from_secret(&[8; 32]);
    let of_carol = json!({"device_id": "carol", "public_key": STANDARD.encode(key.public())});
    let (_, taken) = town.nodes[0].post(REGISTER, "", &of_carol.to_string()).unwrap();
    let taken = taken["api_key"].as_str().unwrap();
    (0..3).for_each(|at| assert_eq!(town.waiting(at, "carol", taken).0, 200));
    let carol = run(async {
        town.client(1, "").register(&DeviceId::new("carol").unwrap(), &key).await.unwrap()
    });
    town.has_ended("carol", taken);
    assert_eq!(town.waiting(2, "carol", carol.expose()).0, 200);
}

/// Takes an id first, and has it refuse Alice and wake the stranger. None of it is left once its owner has come.
fn spoil_an_id(town: &Town) {
    let key = DeviceKey::from_secret(&[9; 32]);
    let of_dave = json!({"device_id": "dave", "public_key": STANDARD.encode(key.public())});
    let (_, taken) = town.nodes[0].post(REGISTER, "", &of_dave.to_string()).unwrap();
    let taken = taken["api_key"].as_str().unwrap();
    // Of RFC 8291, appendix A.
    let push = json!({
        "endpoint": "https://push.invalid/stranger", "auth": "BTBZMqHH6r4Tts7J_aSIgg",
        "p256dh": "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4",
    });
    let said = [
        ("contacts/policy", json!({"accept": "listed"})),
        ("contacts/alice", json!({"state": "blocked"})),
        ("push", push.clone()),
    ];
    for (path, body) in said {
        let answer = town.nodes[0].ask("PUT", &format!("/api/v1/{path}"), taken, &body.to_string());
        assert_eq!(answer.unwrap().0, 200, "{path}");
    }
    let endpoint = |key| town.nodes[2].get("/api/v1/push", key).unwrap().1["endpoint"].clone();
    assert_eq!(endpoint(taken), push["endpoint"]);
    assert_eq!(town.send(1, &town.alice, ["dave", "before", "AAAA"]).0, 403);

    let dave = run(async {
        town.client(1, "").register(&DeviceId::new("dave").unwrap(), &key).await.unwrap()
    });
    assert_eq!(endpoint(dave.expose()), Value::Null);
    assert_eq!(town.send(1, &town.alice, ["dave", "after", "AAAA"]).0, 202);

    // Who signs later and shows the API key is the one who said it.
    let of_fred = json!({"device_id": "fred", "public_key": STANDARD.encode(key.public())});
    let (_, own) = town.nodes[0].post(REGISTER, "", &of_fred.to_string()).unwrap();
    let own = own["api_key"].as_str().unwrap();
    town.nodes[0].ask("PUT", "/api/v1/contacts/alice", own, r#"{"state":"blocked"}"#).unwrap();
    run(async {
        town.client(1, own).register(&DeviceId::new("fred").unwrap(), &key).await.unwrap()
    });
    assert_eq!(town.send(1, &town.alice, ["fred", "still", "AAAA"]).0, 403);
}

/// Goes on using a stolen API key that its owner's later ones have pushed out, at nodes that remember it.
fn use_a_key_that_was_pushed_out(town: &Town) {
    let stolen = town.nodes[0].register("erin");
    (0..3).for_each(|at| assert_eq!(town.waiting(at, "erin", &stolen).0, 200));
    let registration = json!({"device_id": "erin", "public_key": PUBLIC_KEY}).to_string();
    let keys = [(); 8].map(|()| {
        let (status, answer) = town.nodes[1].post(REGISTER, &stolen, &registration).unwrap();
        assert_eq!(status, 200, "{answer}");
        answer["api_key"].as_str().unwrap().to_owned()
    });
    town.has_ended("erin", &stolen);
    assert_eq!(town.waiting(0, "erin", &keys[0]).0, 200, "the eight last ones count");
}

/// Begins large bodies without any key, for nodes to keep until the rest comes: they refuse them unread.
fn begin_bodies(town: &Town) {
    for (path, refusal) in [(SEND, "HTTP/1.1 401"), (REGISTER, "HTTP/1.1 413")] {
        for node in &town.nodes {
            let mut stream = TcpStream::connect(node.address()).unwrap();
            let now = support::now();
            write!(
                stream,
                "POST {path} HTTP/1.1\r\nhost: x\r\nx-mosa-timestamp: {now}\r\n\
                 content-type: application/json\r\ncontent-length: 262144\r\n\r\n{{"
            )
            .unwrap();
            let mut answer = [0; 12];
            stream.read_exact(&mut answer).unwrap();
            assert_eq!(support::text(&answer), refusal, "{path}");
        }
    }
}

/// Uses the ids that Alice's messages will have, so that hers are held back, and all that is behind them.
fn use_ids_of_others(town: &Town) {
    let squatter = town.nodes[0].register("squatter");
    assert_eq!(town.send(0, &squatter, ["bob", "next", "AAAA"]).0, 202);
    for (at, id) in ["next", "behind it"].into_iter().enumerate() {
        let (status, answer) = town.send(at, &town.alice, ["bob", id, "aGVsbG8="]);
        assert_eq!((status, &answer["duplicate"]), (202, &Value::Null), "{id}");
    }
    let got = town.of_alice();
    assert_eq!((got.len(), &got[1]["message_id"]), (2, &json!("behind it")), "{got:?}");
    assert_ne!(got[0]["message_id"], "next", "Bob can tell it from the other one");
    town.acknowledge(&got);
    let (_, waiting) = town.waiting(0, "bob", &town.bob);
    let is_left = |message: &Value| message["message_id"] == "next";
    assert!(waiting.as_array().unwrap().iter().any(is_left), "that one is not acknowledged");
}

/// Registers ids that people read as Alice's; the first begins with a Cyrillic letter.
fn pass_for_another(town: &Town) {
    for (at, alike) in ["\u{430}lice", "A1ice"].into_iter().enumerate() {
        let body = json!({"device_id": alike, "public_key": PUBLIC_KEY}).to_string();
        let (status, problem) = town.nodes[at + 1].post(REGISTER, "", &body).unwrap();
        let says = problem["errors"][0]["detail"].as_str().unwrap_or_default();
        assert!(status == 400 && says.contains("looks like"), "{alike}: {problem}");
    }
}

/// Registers them at the same moment, each at another node.
fn race_for_a_look(town: &Town) {
    for round in 2..6 {
        let mut statuses = std::thread::scope(|scope| {
            let register = |(node, name)| {
                let body = json!({"device_id": format!("{name}{round}"), "public_key": PUBLIC_KEY});
                scope
                    .spawn(move || HttpNode::post(node, REGISTER, "", &body.to_string()).unwrap().0)
            };
            let racing: Vec<_> =
                town.nodes.iter().zip(["paul", "pau1", "PAUL"]).map(register).collect();
            racing.into_iter().map(|one| one.join().unwrap()).collect::<Vec<_>>()
        });
        statuses.sort_unstable();
        assert_eq!(statuses, [200, 400, 400]);
    }
}

/// Calls those who never asked for it, and listens for who is there.
fn call_whoever_is_there(town: &Town) {
    let [stranger, friend] = ["stranger", "friend"].map(|name| town.nodes[0].register(name));
    let id = |name: &str| DeviceId::new(name).unwrap();
    let approved = Some(ContactState::Approved);
    run(async {
        let bob = town.client(2, &town.bob);
        bob.set_policy(Accepts::Known).await.unwrap();
        bob.set_contact(&id("alice"), approved).await.unwrap();
        let (_bob, mut ear) = bob.connect(Acknowledgement::Explicit).await.unwrap();
        let (alice, _alices) =
            town.client(1, &town.alice).connect(Acknowledgement::Explicit).await.unwrap();
        let (stranger, mut told) =
            town.client(0, &stranger).connect(Acknowledgement::Explicit).await.unwrap();

        // Until it is known where Bob is.
        call(&alice, &id("bob"), "hello").await;
        while timeout(Duration::from_millis(100), next_call(&mut ear)).await.is_err() {
            call(&alice, &id("bob"), "hello").await;
        }
        call(&stranger, &id("bob"), "it is me").await;
        // Which is answered after the call is judged.
        let refused = stranger.send(&Letter::new(id("bob"), "x")).await.unwrap_err();
        assert!(refused.to_string().contains("not_accepted"), "{refused}");
        call(&alice, &id("bob"), "goodbye").await;
        loop {
            let said = next_call(&mut ear).await;
            if said == "goodbye" {
                break;
            }
            assert_eq!(said, "hello");
        }

        // Nobody listens to either of the next two, and only a friend is told so.
        call(&stranger, &id("scout"), "are you there?").await;
        stranger.send(&Letter::new(id("scout"), "x")).await.unwrap();
        town.client(1, &friend).set_contact(&id("stranger"), approved).await.unwrap();
        call(&stranger, &id("friend"), "are you there?").await;
        assert_eq!(told.next().await, Some(Event::Unavailable(id("friend"))));
    });
}

async fn call(from: &Sender, to: &DeviceId, says: &str) {
    let fields = Map::from_iter([("data".to_owned(), says.into())]);
    from.live(LiveKind::Video, to, fields).await.unwrap();
}

/// What the next live frame says.
async fn next_call(events: &mut Events) -> Value {
    loop {
        match events.next().await.expect("the connection lives") {
            Event::Live(frame) => return frame["data"].clone(),
            Event::Closed(code) => panic!("closed with {code:?}"),
            _ => {}
        }
    }
}

fn run<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async { timeout(Duration::from_secs(60), work).await.expect("in time") })
}
