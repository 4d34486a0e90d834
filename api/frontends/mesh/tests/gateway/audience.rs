//! Tests that an account learns nothing from packets that were not meant for it.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::{ChannelConfig, MeshConfig, WebAccess};
use heliograph_mesh_wire::{
    Channel, Data, Envelope, Environment, NodeNum, PacketBuilder, Position, User,
};
use serde_json::{Value, json};

use crate::{
    scripted_gateway::{ScriptedGateway, radio_key},
    support::{MeshTestNode, TestSender, TestUser, fake_cluster, free_addr, skip_time},
};

const GATEWAYS: [NodeNum; 2] = [NodeNum(0xa1b2_c3d4), NodeNum(0xa1b2_c3d5)];
const RADIO: NodeNum = NodeNum(0x1000_0010);
const OTHER_RADIO: NodeNum = NodeNum(0x2000_0020);
const ALL: NodeNum = NodeNum::BROADCAST;
const SECRET_KEY: [u8; 16] = [7; 16];

/// A public channel, although its name suggests otherwise.
fn public() -> Channel {
    Channel::new("Family", &[1]).unwrap()
}

/// A private channel, although it has the default name.
fn private() -> Channel {
    Channel::new("LongFast", &SECRET_KEY).unwrap()
}

/// Starts a node that serves both channels and opens them to web users, with two gateways.
async fn start() -> (MeshTestNode, [ScriptedGateway; 2]) {
    let channels = [("LongFast", STANDARD.encode(SECRET_KEY)), ("Family", "AQ==".into())];
    let channels = channels.map(|(name, key)| ChannelConfig {
        web_access: WebAccess::Read,
        ..ChannelConfig::new(name, &key)
    });
    let config = MeshConfig { channels: channels.into(), ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(&fake_cluster(), config);
    let first = ScriptedGateway::connect(&node, GATEWAYS[0], &["LongFast", "Family"]).await;
    let second = ScriptedGateway::connect(&node, GATEWAYS[1], &["LongFast", "Family"]).await;
    (node, [first, second])
}

fn user(name: &str) -> User {
    User::new(RADIO, name, "R", &radio_key(RADIO).public_key())
}

fn position(latitude: i32, longitude: i32, precision_bits: u32) -> Data {
    let (latitude, longitude) = (Some(latitude), Some(longitude));
    Data::position(&Position { latitude, longitude, precision_bits })
}

fn weather(temperature: f32) -> Data {
    Data::environment(Environment { temperature: Some(temperature), ..Environment::default() })
}

fn text_to(to: NodeNum, gateway: NodeNum) -> Envelope {
    PacketBuilder::new(RADIO, to, 77).pki_envelope(vec![1; 20].into(), gateway)
}

/// Publishes a packet from `RADIO` that has traveled 2 hops.
async fn hear(gateway: &mut ScriptedGateway, to: NodeNum, channel: &Channel, data: &Data) {
    let mut envelope =
        PacketBuilder::new(RADIO, to, 5).channel_envelope(channel, data, gateway.number);
    let packet = envelope.packet.as_mut().unwrap();
    (packet.hop_start, packet.hop_limit) = (3, 1);
    gateway.publish_envelope(&envelope).await;
}

/// Publishes every kind of content in every way that is not meant for everyone.
async fn hear_private_packets(gateway: &mut ScriptedGateway) {
    let unattended = User { is_unmessagable: Some(true), ..user("Secret") };
    let reset = User::new(RADIO, "Secret", "S", &[9; 32]);
    let measurements = [position(471_234_567, 95_234_567, 32), weather(30.0)];
    let node_infos = [unattended, reset].map(|user| Data::user(&user, false));
    for data in node_infos.iter().chain(&measurements) {
        hear(gateway, ALL, &private(), data).await;
        hear(gateway, OTHER_RADIO, &public(), data).await;
        hear(gateway, ALL, &private(), &Data { bitfield: Some(0), ..data.clone() }).await;
    }
    for data in measurements {
        hear(gateway, ALL, &public(), &Data { bitfield: Some(0), ..data }).await;
    }
    gateway.publish_envelope(&text_to(OTHER_RADIO, gateway.number)).await;
}

async fn get(user: &TestUser, path: &str) -> Value {
    let (status, body) = user.request("GET", path, Value::Null).await;
    if status == 200 { body } else { body["code"].clone() }
}

async fn get_radio(user: &TestUser) -> Value {
    get(user, &format!("nodes/{RADIO}")).await
}

/// Returns all that the lists and the lookup show. Waits for the cached pages to expire first.
async fn read_directory(user: &TestUser) -> Vec<Value> {
    skip_time(std::time::Duration::from_secs(2));
    let mut responses = vec![get_radio(user).await];
    for path in ["nodes", "nodes?name=sec", "nodes?name=bob", "weather"] {
        responses.push(get(user, path).await);
    }
    responses
}

/// Tries to write to `RADIO` and to accept a guessed key for it. Returns the error codes.
async fn probe(user: &TestUser) -> Vec<Value> {
    let sealed = json!([{ "packet_id": 5, "payload": STANDARD.encode([1; 20]) }]);
    let key = json!({ "public_key": STANDARD.encode([9; 32]) });
    let mut codes = Vec::new();
    for (method, path, body) in [
        ("POST", "messages".into(), json!({ "target_node_id": RADIO, "sealed": sealed })),
        ("POST", "messages".into(), json!({ "target_node_id": RADIO, "text": "hello" })),
        ("PUT", format!("nodes/{RADIO}/key"), key),
    ] {
        codes.push(user.request(method, &path, body).await.1["code"].take());
    }
    codes
}

#[tokio::test]
async fn privately_heard_radio_looks_like_radio_that_was_never_heard() {
    let (node, [mut gateway, _]) = start().await;
    let stranger = TestSender::register(node.client_addr, 1).await.user;
    let before = (read_directory(&stranger).await, probe(&stranger).await);
    assert_eq!(before.1, ["node_unknown"; 3]);
    hear_private_packets(&mut gateway).await;
    // The gateway's own channel is private, so neither its node info nor its database is public.
    gateway.hear_node_info(GATEWAYS[0], &private()).await;
    let names = Data::user(&user("Secret"), false).payload;
    let length = u8::try_from(names.len()).unwrap();
    // A database entry in protobuf, with the number of `RADIO` in field 1 and its names in field 2.
    let entry = [&[0x08, 0x90, 0x80, 0x80, 0x80, 0x01, 0x12, length], &names[..]].concat();
    gateway.publish(&format!("kosmo/mesh/nodes/{}", GATEWAYS[0]), &entry).await;
    assert_eq!((read_directory(&stranger).await, probe(&stranger).await), before);
    let changes = get(&stranger, "messages/changes").await;
    let messages = changes["messages"].as_array().unwrap();
    assert_eq!(messages.len(), 4);
    assert!(messages.iter().all(|message| message["public_key"].is_null()), "{changes}");
}

#[tokio::test]
async fn private_packets_change_no_public_facts_but_are_used_for_routing() {
    let (node, [mut first, mut second]) = start().await;
    let stranger = TestSender::register(node.client_addr, 1).await;
    hear(&mut first, ALL, &public(), &Data::user(&user("Bob"), false)).await;
    hear(&mut first, ALL, &public(), &position(465_600_000, 79_700_000, 32)).await;
    hear(&mut first, ALL, &public(), &weather(5.0)).await;
    let before = read_directory(&stranger.user).await;
    assert_eq!(before[1]["nodes"][0]["position"], json!([46.56, 7.97]));
    assert_eq!(before[4]["stations"][0]["temperature"], 5.0);
    hear_private_packets(&mut second).await;
    // The second gateway now has the shorter route.
    second.hear_node_info(RADIO, &private()).await;
    assert_eq!(read_directory(&stranger.user).await, before);

    let (_, sent) = stranger.send_text(RADIO, "hello").await;
    let id = sent["message_id"].as_str().unwrap();
    second.next_data_from(stranger.number, &private()).await;
    let (_, text) = second.next_packet_from(stranger.number).await;
    stranger.user.wait_for_state(id, "TRANSMITTED").await;
    hear(&mut second, stranger.number, &private(), &Data::ack(text.id)).await;
    stranger.user.wait_for_state(id, "DELIVERED").await;
    // Feeds and webhooks carry the same status.
    let status = get(&stranger.user, &format!("messages/{id}")).await;
    assert_eq!(status["gateway_node_id"], Value::Null, "{status}");
}

#[tokio::test]
async fn position_is_no_more_precise_than_radio_states() {
    let (node, [mut gateway, _]) = start().await;
    let user = TestUser::sign_in(node.client_addr, 1).await;
    gateway.hear_node_info(RADIO, &public()).await;
    // With 13 bits, all these coordinates are in one area. The last ones are its center.
    for (latitude, longitude) in [(0x1c10_0001, -1), (0x1c17_ffff, -99), (0x1c14_0000, -0x4_0000)] {
        gateway.hear(RADIO, &public(), &position(latitude, longitude, 13)).await;
        assert_eq!(get_radio(&user).await["position"], json!([47.107_276_8, -0.026_214_4]));
    }
}

#[tokio::test]
async fn addressee_sees_only_what_radio_sent_to_it() {
    let (node, [mut first, mut second]) = start().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    let stranger = TestSender::register(node.client_addr, 2).await.user;
    hear(&mut first, alice.number, &private(), &Data::user(&user("For Alice"), false)).await;
    first.publish_envelope(&text_to(alice.number, first.number)).await;
    let before = get_radio(&alice.user).await;
    assert_eq!((&before["long_name"], &before["gateways"]), (&json!("For Alice"), &json!(1)));
    assert!(before["last_heard"].as_u64().unwrap() > 0);
    hear(&mut second, ALL, &private(), &Data::user(&user("Secret"), false)).await;
    hear(&mut second, ALL, &private(), &position(471_234_567, 95_234_567, 32)).await;
    assert_eq!(get_radio(&alice.user).await, before);
    assert_eq!(alice.send_text(RADIO, "hello").await.0, 202);
    assert_eq!(probe(&stranger).await, ["node_unknown"; 3]);
}

#[tokio::test]
async fn user_who_knows_key_of_private_radio_can_write_first() {
    let (node, [mut gateway, _]) = start().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    gateway.hear_node_info(RADIO, &private()).await;
    let key = json!({ "public_key": STANDARD.encode(radio_key(RADIO).public_key()) });
    let (status, radio) = alice.user.request("PUT", &format!("nodes/{RADIO}/key"), key).await;
    assert_eq!((status, &radio["long_name"], &radio["last_heard"]), (200, &json!(""), &json!(0)));
    assert_eq!(alice.send_text(RADIO, "hello").await.0, 202);
    gateway.next_data_from(alice.number, &private()).await;
    assert_eq!(gateway.next_packet_from(alice.number).await.1.recipient(), RADIO);
}

#[tokio::test]
async fn private_name_appears_only_with_posts_of_its_channel() {
    let (node, [mut gateway, _]) = start().await;
    let user = TestUser::sign_in(node.client_addr, 1).await;
    gateway.hear_node_info(RADIO, &private()).await;
    for (channel, name) in [(private(), json!("Bob")), (public(), Value::Null)] {
        gateway.hear(RADIO, &channel, &Data::text("hello")).await;
        let page = get(&user, &format!("channels/{}/posts", channel.name())).await;
        let post = &page["posts"][0];
        assert_eq!((&post["text"], &post["name"]), (&json!("hello"), &name));
    }
    assert_eq!(get_radio(&user).await, "node_unknown");
}
