//! The tour of the Meshtastic frontend, with one scripted gateway, one radio and two accounts.

use std::{
    io::{self, Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::mpsc,
    thread,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh_wire::{
    Channel, Data, Environment, NodeNum, PacketBuilder, SecretKey, User,
    plaintext::{INBOUND_TOPIC, STATUS_TOPIC},
    stream::KnownNode,
};
use heliograph_testkit::secs;
use prost::Message as _;
use ring::hmac;
use serde_json::{Value, json};

use super::tour::{SECRET, Tour, field, filler, public_key, sign_challenge, unknown_ids};

pub(crate) const GATEWAY: NodeNum = NodeNum(0xa001);
pub(crate) const RADIO: NodeNum = NodeNum(0xb002);
/// The first byte of an MQTT CONNECT packet.
const CONNECT: u8 = 0x10;

/// A gateway's MQTT connection. A thread acknowledges every packet that the node publishes.
pub(crate) struct Gateway<'a> {
    tour: &'a Tour,
    stream: TcpStream,
    /// The bodies of the node's responses.
    responses: mpsc::Receiver<Vec<u8>>,
}

/// A web user.
#[derive(Clone)]
pub(crate) struct Account {
    pub(crate) token: String,
    pub(crate) number: NodeNum,
}

/// Runs the tour, and returns the account that remains and the password of the gateway.
pub(crate) fn run(tour: &Tour) -> (Account, String) {
    let added = tour.operate(&format!("mesh gateway add {GATEWAY} --output json"));
    let gateway = Gateway::connect(tour, &field(&added, "password"));
    let key = SecretKey::new([1; 32]);
    let node_info = |number| User::new(number, "Radio", "R", &key.public_key());
    let weather = Environment { temperature: Some(20.0), ..Environment::default() };
    gateway.hear(RADIO, NodeNum::BROADCAST, 1, &Data::user(&node_info(RADIO), false));
    gateway.hear(RADIO, NodeNum::BROADCAST, 2, &Data::environment(weather));
    gateway.hear(RADIO, NodeNum::BROADCAST, 3, &Data::text("hello"));
    let known = KnownNode { number: RADIO.0, user: Some(node_info(RADIO)), ..KnownNode::default() };
    gateway.publish(&format!("kosmo/mesh/nodes/{GATEWAY}"), &known.encode_to_vec());

    let ann = sign_in(tour, "Ann", 2);
    exercise_settings(tour, &ann.token);
    exercise_messages(tour, &ann.token, &gateway);
    gateway.hear(RADIO, ann.number, 4, &Data::user(&node_info(RADIO), true));
    exercise_plan(tour, &ann);

    // After a firmware upgrade, the radio proves its key under a new number.
    let upgraded = NodeNum::from_public_key(&key.public_key());
    let proof = Data::user(&node_info(upgraded), false).signed(&key, upgraded, 5);
    gateway.hear(upgraded, NodeNum::BROADCAST, 5, &proof);
    for number in [RADIO, upgraded] {
        tour.alias(&format!("{:08x}", number.0), "radio");
    }
    drop(gateway);
    drop(Gateway::connect(tour, &field(&added, "password")));

    // This request comes last, because the webhook's calls continue in the background.
    let text = |id| json!({"target_node_id": RADIO, "message_id": id, "text": "hello"});
    let messages = Vec::from_iter(unknown_ids(tour.count(100)).into_iter().map(text));
    tour.call(&ann.token, "POST mesh/messages/bulk", json!({"messages": messages}));
    (ann, field(&added, "password"))
}

pub(crate) fn sign_in(tour: &Tour, name: &'static str, seed: u8) -> Account {
    let key = STANDARD.encode(public_key(name)).replace('+', "%2B");
    let challenge = tour.get("", &format!("GET mesh/auth/challenge?public_key={key}"));
    let signed_in = tour.call("", "POST mesh/auth/token", sign_challenge(name, &challenge));
    let (token, key) = (field(&signed_in, "token"), SecretKey::new([seed; 32]).public_key());
    let node = json!({"name": name, "public_key": STANDARD.encode(key)});
    tour.call(&token, "PUT mesh/account/node", node);
    let number = NodeNum::from_public_key(&key);
    tour.alias(&field(&tour.get(&token, "GET mesh/account"), "account"), name);
    tour.alias(&format!("{:08x}", number.0), name);
    Account { token, number }
}

fn exercise_settings(tour: &Tour, token: &str) {
    // The failure of a notification is stored in a row.
    let subscription = tour.push_subscription("unavailable");
    tour.call(token, "PUT mesh/push", subscription.clone());
    tour.get(token, "DELETE mesh/push");
    tour.call(token, "PUT mesh/push", subscription);
    let add_webhook = || tour.call(token, "POST mesh/webhooks", json!({"url": tour.service_url}));
    let webhook = field(&add_webhook(), "webhook_id");
    tour.call(token, &format!("POST mesh/webhooks/{webhook}/replay"), json!({}));
    tour.get(token, &format!("DELETE mesh/webhooks/{webhook}"));
    add_webhook();
    for node in ["!0000c003", "!0000c004"] {
        tour.call(token, "POST mesh/blocks", json!({"node_id": node}));
    }
    tour.get(token, "DELETE mesh/blocks/!0000c004");
    // The use of a key that the radio has not announced is stored in a row.
    let key = STANDARD.encode(SecretKey::new([9; 32]).public_key());
    tour.call(token, &format!("PUT mesh/nodes/{RADIO}/key"), json!({"public_key": key}));
    tour.get(token, &format!("GET mesh/nodes/{RADIO}"));
    for path in "plans channels nodes weather push webhooks blocks billing/subscription".split(' ')
    {
        tour.get(token, &format!("GET mesh/{path}"));
    }
}

fn exercise_messages(tour: &Tour, token: &str, gateway: &Gateway<'_>) {
    let ids = tour.call(token, "POST mesh/packet-ids", json!({"count": 4}));
    let copy = |id: &Value| json!({"packet_id": id, "payload": filler(40)});
    let copies = Vec::from_iter(ids["packet_ids"].as_array().unwrap().iter().map(copy));
    let sealed =
        json!({"target_node_id": RADIO, "message_id": "a", "priority": "high", "sealed": copies});
    tour.call(token, "POST mesh/messages", sealed);
    let wait_for_transmission = |id: &str| {
        tour.wait_for(|| match tour.client.get(&format!("/api/v1/mesh/messages/{id}"), token) {
            Some((200, message)) if message["state"] == "TRANSMITTED" => Ok(()),
            other => Err(format!("{other:?}")),
        })
    };
    wait_for_transmission("a");

    let text = json!({"target_node_id": RADIO, "message_id": "b", "text": "hello"});
    tour.call(token, "POST mesh/messages", text);
    wait_for_transmission("b");
    let sent = tour.get(token, "GET mesh/messages/b");
    let status = json!({
        "target_node_id": RADIO, "gateway_node_id": GATEWAY, "packet_id": sent["packet_ids"][0],
        "error": 0,
    });
    gateway.publish(STATUS_TOPIC, status.to_string().as_bytes());
    tour.call(token, "POST mesh/channels/LongFast/posts", json!({"text": "hello"}));
    for path in "inbox messages/changes messages/conversations channels/LongFast/posts".split(' ') {
        tour.get(token, &format!("GET mesh/{path}"));
    }
    tour.get(token, &format!("GET mesh/messages/conversations/{RADIO}"));
    tour.open_stream(token, "/api/v1/mesh/messages/stream");
    tour.get(token, "DELETE mesh/messages/b");
    tour.get(token, "DELETE mesh/messages/conversations/!0000c004");
    let reply = json!({
        "source_node_id": RADIO, "gateway_node_id": GATEWAY, "message_id": "c", "text": "hi",
    });
    gateway.publish(INBOUND_TOPIC, reply.to_string().as_bytes());
}

/// Uses a paid plan with a second account. `mesh prune` keeps such accounts, so it deletes itself.
fn exercise_plan(tour: &Tour, member: &Account) {
    let Account { token, number } = &sign_in(tour, "Club", 3);
    let order = tour.call(token, "POST mesh/billing/invoices", json!({"plan": "team"}));
    for method in ["GET", "DELETE"] {
        tour.get(token, &format!("{method} mesh/billing/invoices/{}", field(&order, "order_id")));
    }
    tour.get(token, "GET mesh/billing/invoices");
    let event = json!({"metadata": {"orderId": order["order_id"]}}).to_string();
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), event.as_bytes());
    tour.send("", "POST mesh/billing/webhook/btcpay", None, |request| {
        request.header("btcpay-sig", format!("sha256={}", hex::encode(tag))).json(event)
    });
    tour.operate(&format!("mesh grant --plan team --account {number}"));
    tour.call(token, "POST mesh/account/nodes", json!({"node_id": RADIO}));
    tour.call(&member.token, "PUT mesh/account/plan-owner", json!({"account": number}));
    tour.call(token, "POST mesh/members", json!({"account": member.number}));
    tour.get(token, "GET mesh/members");
    tour.get(token, &format!("DELETE mesh/members/{}", member.number));
    tour.get(token, &format!("DELETE mesh/account/nodes/{RADIO}"));
    tour.get(token, "DELETE mesh/account");
}

/// Encodes an MQTT string.
fn string(text: &str) -> Vec<u8> {
    [&u16::try_from(text.len()).unwrap().to_be_bytes()[..], text.as_bytes()].concat()
}

/// Encodes an MQTT packet of less than 16 KiB.
fn packet(header: u8, body: &[u8]) -> Vec<u8> {
    let [high, low] = [body.len() / 128, body.len() % 128].map(|it| u8::try_from(it).unwrap());
    let head = if high == 0 { vec![header, low] } else { vec![header, low | 0x80, high] };
    [&head[..], body].concat()
}

/// Returns the body of the gateway's CONNECT packet.
fn login(password: &str) -> Vec<u8> {
    let id = string(&GATEWAY.to_string());
    [b"\0\x04MQTT\x04\xc2\0\0".to_vec(), id.clone(), id, string(password)].concat()
}

/// Returns `true` if the MQTT listener at `address` lets the gateway log in with `password`.
pub(crate) fn accepts_password(address: SocketAddr, password: &str) -> bool {
    let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), [0; 4]);
    stream.set_read_timeout(Some(secs(60))).unwrap();
    stream.write_all(&packet(CONNECT, &login(password))).unwrap();
    stream.read_exact(&mut response).unwrap();
    response == [0x20, 2, 0, 0]
}

impl<'a> Gateway<'a> {
    pub(crate) fn connect(tour: &'a Tour, password: &str) -> Self {
        let (stream, (sender, responses)) =
            (TcpStream::connect(tour.mqtt).unwrap(), mpsc::channel());
        let reader = stream.try_clone().unwrap();
        thread::spawn(move || while read_packet(&reader, &sender).is_ok() {});
        let gateway = Self { tour, stream, responses };
        assert_eq!(gateway.exchange("CONNECT", CONNECT, &login(password)), [0, 0]);
        for filter in ["msh/2/e/LongFast/+", "msh/2/e/PKI/+", "mesh/outbound/+"] {
            gateway.exchange("SUBSCRIBE", 0x82, &[vec![0, 1], string(filter), vec![1]].concat());
        }
        gateway
    }

    /// Publishes a packet that the gateway has received on the default channel.
    pub(crate) fn hear(&self, from: NodeNum, to: NodeNum, id: u32, data: &Data) {
        let channel = Channel::new("LongFast", &[1]).unwrap();
        let envelope = PacketBuilder::new(from, to, id).channel_envelope(&channel, data, GATEWAY);
        self.publish(&format!("msh/2/e/LongFast/{GATEWAY}"), &envelope.to_bytes());
    }

    pub(crate) fn publish(&self, topic: &str, payload: &[u8]) {
        self.exchange(topic, 0x32, &[string(topic), vec![0, 2], payload.to_vec()].concat());
    }

    /// Sends an MQTT packet, and returns the body of the response.
    fn exchange(&self, name: &str, header: u8, body: &[u8]) -> Vec<u8> {
        self.tour.measure((&format!("MQTT {name}"), true), || {
            (&self.stream).write_all(&packet(header, body)).unwrap();
            self.responses.recv_timeout(secs(60)).expect(name)
        })
    }
}

impl Drop for Gateway<'_> {
    fn drop(&mut self) {
        // Ignore errors, because the node may have closed the connection.
        let _ = self.stream.shutdown(Shutdown::Both);
    }
}

/// Reads one MQTT packet of less than 16 KiB. Acknowledges a PUBLISH, and passes on a response.
fn read_packet(mut stream: &TcpStream, responses: &mpsc::Sender<Vec<u8>>) -> io::Result<()> {
    let mut head = [0; 3];
    stream.read_exact(&mut head[..2])?;
    if head[1] >= 0x80 {
        stream.read_exact(&mut head[2..])?;
    }
    let mut body = vec![0; usize::from(head[1] & 0x7f) + 128 * usize::from(head[2])];
    stream.read_exact(&mut body)?;
    match head[0] & 0xf6 {
        0x30 => Ok(()),
        0x32 => {
            let id = 2 + usize::from(body[1]);
            stream.write_all(&[0x40, 2, body[id], body[id + 1]])
        }
        _ => responses.send(body).map_err(io::Error::other),
    }
}
