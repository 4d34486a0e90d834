//! Tests for situations from public reports about Meshtastic gateways, brokers and bridges.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{
    ClusterServices,
    entities::{CommitOutcome, EntityError},
};
use heliograph_mesh::{ChannelConfig, MeshConfig, WebAccess};
use heliograph_mesh_wire::{
    Channel, Data, Envelope, NodeNum, PKI_CHANNEL, PacketBuilder, PortNum, User,
};
use heliograph_testkit::{Interceptor, ProposeCall, eventually, intercept};
use mqtt_proto::v3::{ConnectReturnCode, Packet as MqttPacket};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::{
    mqtt_socket::{MqttSocket, string},
    scripted_gateway::{ScriptedGateway, radio_key},
    support::{
        MeshTestNode, TEST_TIMEOUT, TestSender, TestUser, fake_cluster, fast_forward, free_addr,
    },
};

const GATEWAY: NodeNum = NodeNum(0xa1b2_c3d4);
const OTHER_GATEWAY: NodeNum = NodeNum(0xa1b2_c3d5);
const RADIO: NodeNum = NodeNum(0x1000_0010);
const OTHER_RADIO: NodeNum = NodeNum(0x2000_0020);

/// Duration of a simulated overload. It is shorter than the relay's request timeout of 10 s.
const OVERLOAD_DURATION: Duration = Duration::from_secs(5);

/// Returns the channel of most tests. The firmware sends neither sensor texts nor stored texts on
/// the default channel.
fn hikers() -> Channel {
    Channel::new("Hikers", &[2]).unwrap()
}

/// Starts a node that lets web users read the channel `Hikers`.
fn start_node(cluster: &ClusterServices) -> MeshTestNode {
    let channel =
        ChannelConfig { web_access: WebAccess::Read, ..ChannelConfig::new("Hikers", "Ag==") };
    let config = MeshConfig { channels: vec![channel], ..MeshConfig::new(free_addr()) };
    MeshTestNode::start_with(cluster, config)
}

/// Starts a node with a connected gateway and a web user.
async fn setup(cluster: &ClusterServices) -> (MeshTestNode, ScriptedGateway, TestSender) {
    let node = start_node(cluster);
    let gateway = ScriptedGateway::connect(&node, GATEWAY, &["Hikers"]).await;
    let alice = TestSender::register(node.client_addr, 1).await;
    (node, gateway, alice)
}

/// Builds the envelope in which `gateway` reports a broadcast from [`RADIO`].
fn broadcast(gateway: NodeNum, packet_id: u32, data: &Data) -> Envelope {
    let header = PacketBuilder::new(RADIO, NodeNum::BROADCAST, packet_id);
    header.channel_envelope(&hikers(), data, gateway)
}

/// Builds the envelope in which `gateway` reports the name and public key of [`RADIO`].
fn node_info(gateway: NodeNum, (hop_start, hop_limit): (u32, u32)) -> Envelope {
    let user = User::new(RADIO, "Bob", "B", &radio_key(RADIO).public_key());
    let mut envelope = broadcast(gateway, 1, &Data::user(&user, false));
    let packet = envelope.packet.as_mut().unwrap();
    (packet.hop_start, packet.hop_limit) = (hop_start, hop_limit);
    envelope
}

/// Builds the envelope in which [`GATEWAY`] reports an encrypted text from a radio to a web user.
fn direct_message(from: NodeNum, to: &TestSender) -> Envelope {
    let key = radio_key(from).shared_key(&to.key.public_key()).unwrap();
    let payload = key.encrypt(&Data::text("help"), from, 77, 1);
    let header = PacketBuilder { want_ack: true, ..PacketBuilder::new(from, to.number, 77) };
    header.pki_envelope(payload.into(), GATEWAY)
}

/// Returns the texts of the posts on the channel `Hikers`, oldest first.
async fn post_texts(user: &TestUser) -> Vec<String> {
    let (status, page) = user.request("GET", "channels/Hikers/posts", Value::Null).await;
    assert_eq!(status, 200, "{page}");
    let posts = page["posts"].as_array().unwrap();
    posts.iter().map(|post| post["text"].as_str().unwrap().to_owned()).collect()
}

/// Returns `true` if the user's inbox has a message from `radio`.
async fn has_message_from(user: &TestUser, radio: NodeNum) -> bool {
    let (_, inbox) = user.request("GET", "inbox", Value::Null).await;
    inbox["messages"][0]["source_node_id"] == json!(radio)
}

/// Waits until the gateway is asked to transmit an encrypted text from `sender`.
async fn wait_for_text_from(gateway: &mut ScriptedGateway, sender: NodeNum) {
    let wait = async { while gateway.next_packet_from(sender).await.0 != PKI_CHANNEL {} };
    timeout(TEST_TIMEOUT, wait).await.expect("the gateway should get the text");
}

/// Sends a text to [`RADIO`], and asserts that it is queued only at [`GATEWAY`].
async fn assert_text_is_queued_at_first_gateway(node: &MeshTestNode, sender: &TestSender) {
    assert_eq!(sender.send_text(RADIO, "hello").await.0, 202);
    let mut queued = Vec::new();
    for gateway in [GATEWAY, OTHER_GATEWAY] {
        queued.push(node.admin_get(&format!("gateways/{gateway}")).await["waiting"].take());
    }
    assert_eq!(queued, [json!(1), json!(0)]);
}

/// An entity backend that rejects all writes during a simulated overload.
struct OverloadedBackend {
    overloaded_until: Mutex<Instant>,
}

impl OverloadedBackend {
    /// Returns an in-memory cluster and its backend.
    fn cluster() -> (ClusterServices, Arc<Self>) {
        let cluster = fake_cluster();
        let backend = Arc::new(Self { overloaded_until: Mutex::new(Instant::now()) });
        (
            ClusterServices { entities: intercept(&cluster.entities, backend.clone()), ..cluster },
            backend,
        )
    }

    /// Rejects all writes for the next [`OVERLOAD_DURATION`].
    fn start_overload(&self) {
        *self.overloaded_until.lock() = Instant::now() + OVERLOAD_DURATION;
    }
}

impl Interceptor for OverloadedBackend {
    async fn propose(&self, call: ProposeCall<'_>) -> Result<CommitOutcome, EntityError> {
        let is_overloaded = Instant::now() < *self.overloaded_until.lock();
        if is_overloaded { Err(EntityError::Overloaded) } else { call.forward().await }
    }
}

/// An MQTT 3.1.1 client. Unlike [`ScriptedGateway`], it takes any client id and returns echoes.
struct MqttClient(MqttSocket);

impl MqttClient {
    /// Logs in with the user name of [`GATEWAY`], and subscribes to `filters`.
    async fn connect(node: &MeshTestNode, client_id: &str, filters: &[&str]) -> Self {
        let mut client = MqttSocket::connect(node).await;
        let (id, user) = (string(client_id), string(&GATEWAY.to_string()));
        client.write(0x10, &[b"\0\x04MQTT\x04\xc2\0\xf0", &id, &user, &string("")]).await;
        let MqttPacket::Connack(connack) = client.read().await else {
            panic!("expected a CONNACK")
        };
        assert!(connack.code == ConnectReturnCode::Accepted, "the login should succeed");
        for filter in filters {
            client.write(0x82, &[&[0, 1], &string(filter), &[1]]).await;
            while !matches!(client.read().await, MqttPacket::Suback(_)) {}
        }
        Self(client)
    }

    /// Publishes a message. Returns `true` if the relay echoes the message.
    async fn is_echoed(&mut self, topic: &str, payload: &[u8]) -> bool {
        self.0.write(0x32, &[&string(topic), &[0, 2], payload]).await;
        while !matches!(self.0.read().await, MqttPacket::Puback(_)) {}
        // An echo directly follows the PUBACK, so it arrives before the response to this PINGREQ.
        self.0.write(0xc0, &[]).await;
        matches!(self.0.read().await, MqttPacket::Publish(_))
    }
}

/// A gateway does not publish the retransmissions of another radio, so the relay gets one copy:
/// <https://github.com/meshtastic/firmware/pull/5315>
#[tokio::test]
async fn text_published_once_during_short_overload_reaches_inbox() {
    let (cluster, backend) = OverloadedBackend::cluster();
    let (_node, mut gateway, alice) = setup(&cluster).await;
    gateway.hear_node_info(RADIO, &hikers()).await;
    backend.start_overload();
    gateway.publish_envelope(&direct_message(RADIO, &alice)).await;
    let wait = eventually("the text is in the inbox", TEST_TIMEOUT, async || {
        has_message_from(&alice.user, RADIO).await
    });
    fast_forward(wait).await.unwrap();
}

/// A gateway takes the echo of its own text as an acknowledgment, and older firmware then stops
/// retransmitting: <https://github.com/meshtastic/firmware/issues/6596>
#[tokio::test]
async fn own_text_of_gateway_is_echoed_only_if_it_was_stored() {
    let (cluster, backend) = OverloadedBackend::cluster();
    let node = start_node(&cluster);
    let alice = TestSender::register(node.client_addr, 1).await;
    let mut gateway = MqttClient::connect(&node, &GATEWAY.to_string(), &["msh/2/e/PKI/+"]).await;
    let text = direct_message(GATEWAY, &alice).to_bytes();
    backend.start_overload();
    let is_echoed = gateway.is_echoed(&format!("msh/2/e/PKI/{GATEWAY}"), &text).await;
    let is_stored = has_message_from(&alice.user, GATEWAY).await;
    assert!(is_stored || !is_echoed, "the relay echoed a text that it did not store");
}

/// Radios show an alert like a text: <https://github.com/meshtastic/rust/issues/41>
#[tokio::test]
async fn alert_is_shown_as_post() {
    let (_node, mut gateway, alice) = setup(&fake_cluster()).await;
    let alert = Data { port: PortNum::Alert.into(), ..Data::text("Tornado warning") };
    gateway.hear(RADIO, &hikers(), &alert).await;
    assert_eq!(post_texts(&alice.user).await, ["Tornado warning"]);
}

/// Radios and apps show the text of a detection sensor in the channel's chat:
/// <https://github.com/meshtastic/device-ui/issues/175>
#[tokio::test]
async fn text_of_detection_sensor_is_shown_as_post() {
    let (_node, mut gateway, alice) = setup(&fake_cluster()).await;
    let detection = Data { port: PortNum::DetectionSensor.into(), ..Data::text("Motion detected") };
    gateway.hear(RADIO, &hikers(), &detection).await;
    assert_eq!(post_texts(&alice.user).await, ["Motion detected"]);
}

/// A broker with a persistent session publishes its whole queue after it reconnects:
/// <https://github.com/eclipse-mosquitto/mosquitto/issues/3394>
#[tokio::test]
async fn backlog_of_100_posts_is_stored_completely() {
    let (_node, mut gateway, alice) = setup(&fake_cluster()).await;
    for index in 0..100 {
        gateway.hear(RADIO, &hikers(), &Data::text(&format!("post {index}"))).await;
    }
    assert_eq!(post_texts(&alice.user).await.len(), 100);
}

/// A store-and-forward server replays a text under the number of its author, who may be far away:
/// <https://github.com/oumike/camillia-mt/issues/35>
#[tokio::test]
async fn store_and_forward_replay_does_not_change_gateway_of_its_author() {
    let (node, mut gateway, alice) = setup(&fake_cluster()).await;
    gateway.publish_envelope(&node_info(GATEWAY, (3, 2))).await;
    let mut other = ScriptedGateway::connect(&node, OTHER_GATEWAY, &["Hikers"]).await;
    // The payload has the type `ROUTER_TEXT_BROADCAST` and the text "hi".
    let payload = Bytes::from_static(b"\x08\x09\x2a\x02hi");
    let replay = Data { port: PortNum::StoreForward.into(), payload, ..Data::text("") };
    let header = PacketBuilder::new(RADIO, OTHER_RADIO, 5);
    other.publish_envelope(&header.channel_envelope(&hikers(), &replay, OTHER_GATEWAY)).await;
    assert_text_is_queued_at_first_gateway(&node, &alice).await;
}

/// The Android app can connect before it knows the node id of its radio:
/// <https://github.com/meshtastic/Meshtastic-Android/pull/5755>
#[tokio::test]
async fn phone_without_node_id_in_client_id_gets_root_from_its_subscription() {
    let node = start_node(&fake_cluster());
    let client_id = "MeshtasticAndroidMqttProxy-unknown-5f0c88aa-1111-2222-3333-444455556666";
    let filters = ["msh/EU_868/2/e/Hikers/+", "msh/EU_868/2/e/PKI/+"];
    let _phone = MqttClient::connect(&node, client_id, &filters).await;
    fast_forward(node.wait_for_health(GATEWAY, "root", json!("msh/EU_868"))).await.unwrap();
}

/// A phone whose screen is off stops responding until the server disconnects it:
/// <https://github.com/meshtastic/Meshtastic-Android/issues/4016>
#[tokio::test]
async fn text_that_sleeping_phone_did_not_acknowledge_is_resent_after_reconnect() {
    let (node, mut phone, alice) = setup(&fake_cluster()).await;
    phone.hear_node_info(RADIO, &hikers()).await;
    assert_eq!(alice.send_text(RADIO, "hello").await.0, 202);
    // The phone acknowledges the sender's announcement, but not the text that follows.
    assert!(phone.next_data_from(alice.number, &hikers()).await.as_user().is_some());
    fast_forward(phone.wait_for_close()).await.unwrap();
    let mut phone = ScriptedGateway::connect(&node, GATEWAY, &["Hikers"]).await;
    wait_for_text_from(&mut phone, alice.number).await;
}

/// Envelopes without a gateway id occur on community brokers. Radios reject them too:
/// <https://github.com/pablorevilla-meshtastic/meshview/pull/69>
#[tokio::test]
async fn envelope_without_gateway_id_is_dropped_and_does_not_suppress_valid_copy() {
    let (_node, mut gateway, alice) = setup(&fake_cluster()).await;
    let valid = broadcast(GATEWAY, 5, &Data::text("hello"));
    gateway.publish_envelope(&Envelope { gateway_id: String::new(), ..valid.clone() }).await;
    assert!(post_texts(&alice.user).await.is_empty());
    gateway.publish_envelope(&valid).await;
    assert_eq!(post_texts(&alice.user).await, ["hello"]);
}
