//! Tests for a cluster that serves several channels.

use heliograph_mesh::{ChannelConfig, MeshConfig};
use heliograph_mesh_wire::{Channel, Data, NodeNum, PacketBuilder};
use heliograph_testkit::eventually;

use crate::{
    scripted_gateway::{ScriptedGateway, radio_key},
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, free_addr},
};

const GATEWAY: NodeNum = NodeNum(0xa1b2_c3d4);
const RADIOS: [NodeNum; 2] = [NodeNum(0x1000_0010), NodeNum(0x2000_0020)];

fn start_node(channels: Vec<ChannelConfig>) -> MeshTestNode {
    let config = MeshConfig { channels, ..MeshConfig::new(free_addr()) };
    MeshTestNode::start_with(&fake_cluster(), config)
}

/// Sends a text to `radio`, and asserts that the sender is first announced on `channel`.
async fn assert_announced_on(
    gateway: &mut ScriptedGateway,
    alice: &TestSender,
    (radio, channel): (NodeNum, &Channel),
) {
    assert_eq!(alice.send_text(radio, "hello").await.0, 202);
    assert!(gateway.next_data_from(alice.number, channel).await.as_user().is_some());
    let (name, text) = gateway.next_packet_from(alice.number).await;
    assert_eq!((&*name, text.recipient()), ("PKI", radio));
}

/// Lets `radio` send a text, and asserts that the acknowledgment is on `channel`.
async fn assert_acknowledged_on(
    gateway: &mut ScriptedGateway,
    alice: &TestSender,
    (radio, channel): (NodeNum, &Channel),
) {
    let key = radio_key(radio).shared_key(&alice.key.public_key()).unwrap();
    let payload = key.encrypt(&Data::text("hi"), radio, 77, 1);
    let packet = PacketBuilder { want_ack: true, ..PacketBuilder::new(radio, alice.number, 77) };
    gateway.publish_envelope(&packet.pki_envelope(payload.into(), gateway.number)).await;
    assert_eq!(gateway.next_data_from(alice.number, channel).await.as_routing(), Some((77, 0)));
}

#[tokio::test]
async fn each_radio_gets_packets_on_its_own_channel() {
    let node = start_node(vec![
        ChannelConfig::new("MediumFast", "AQ=="),
        ChannelConfig::new("Hikers", "Ag=="),
    ]);
    let channels = [("MediumFast", 1), ("Hikers", 2)];
    let channels = channels.map(|(name, key)| Channel::new(name, &[key]).unwrap());
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["MediumFast", "Hikers"]).await;
    let alice = TestSender::register(node.client_addr, 1).await;
    for (radio, channel) in RADIOS.into_iter().zip(&channels) {
        gateway.hear_node_info(radio, channel).await;
    }
    for target in RADIOS.into_iter().zip(&channels) {
        assert_announced_on(&mut gateway, &alice, target).await;
    }
    assert_acknowledged_on(&mut gateway, &alice, (RADIOS[1], &channels[1])).await;
}

#[tokio::test]
async fn gateway_keeps_its_key_after_reconnect_if_two_channels_share_a_name() {
    let club = ChannelConfig { id: "club".into(), ..ChannelConfig::new("LongFast", "Ag==") };
    let node = start_node(vec![ChannelConfig::new("LongFast", "AQ=="), club]);
    let channel = Channel::new("LongFast", &[2]).unwrap();
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    gateway.hear_node_info(RADIOS[0], &channel).await;

    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    let alice = TestSender::register(node.client_addr, 1).await;
    assert_acknowledged_on(&mut gateway, &alice, (RADIOS[0], &channel)).await;
}

#[tokio::test]
async fn airtime_follows_modem_preset_of_gateway_channel() {
    let preset = Some("LongSlow".to_owned());
    let slow = ChannelConfig { modem_preset: preset, ..ChannelConfig::new("Hikers", "AQ==") };
    let node = start_node(vec![ChannelConfig::new("LongFast", "AQ=="), slow]);
    let channel = Channel::new("Hikers", &[1]).unwrap();
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["Hikers"]).await;
    gateway.hear_node_info(RADIOS[0], &channel).await;
    let alice = TestSender::register(node.client_addr, 1).await;
    assert_acknowledged_on(&mut gateway, &alice, (RADIOS[0], &channel)).await;
    // An acknowledgment takes 0.5 s on LongFast and 2.5 s on LongSlow.
    eventually("the airtime is recorded", TEST_TIMEOUT, async || {
        node.admin_get("gateways").await["gateways"][0]["airtime_seconds"] == 2
    })
    .await;
}
