//! Tests that the admin API explains why a gateway does not work.

use heliograph_mesh_wire::{Channel, Data, NodeNum, PacketBuilder, Payload};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::{
    scripted_gateway::ScriptedGateway,
    support::{MeshTestNode, TEST_TIMEOUT, fake_cluster},
};

const GATEWAY: NodeNum = NodeNum(0xa1b2_c3d4);
const RADIO: NodeNum = NodeNum(0x1000_0010);

fn long_fast() -> Channel {
    Channel::new("LongFast", &[1]).unwrap()
}

/// Waits until the gateway has the `expected` diagnosis, and returns its health.
async fn wait_for(node: &MeshTestNode, expected: &str) -> Value {
    eventually(&format!("the diagnosis is {expected}"), TEST_TIMEOUT, async || {
        let health = node.admin_get(&format!("gateways/{GATEWAY}")).await["health"].take();
        if health["diagnosis"] == expected { Ok(health) } else { Err(health) }
    })
    .await
}

#[tokio::test]
async fn any_node_reports_each_step_of_setup() {
    let cluster = fake_cluster();
    let [node, other] = [MeshTestNode::start(&cluster), MeshTestNode::start(&cluster)];
    wait_for(&other, "no_password").await;
    node.add_gateway(GATEWAY).await;
    eventually("the new gateway is listed", TEST_TIMEOUT, async || {
        other.admin_get("gateways").await["gateways"][0]["health"]["diagnosis"] == "never_connected"
    })
    .await;

    // A second channel that the cluster does not serve is no problem.
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["Family", "LongFast"]).await;
    gateway.hear(RADIO, &Channel::new("Family", &[9]).unwrap(), &Data::text("hi")).await;
    assert_eq!(wait_for(&other, "waiting").await["is_connected"], true);
    gateway.hear_node_info(GATEWAY, &long_fast()).await;
    wait_for(&other, "no_radios").await;
    gateway.hear_node_info(RADIO, &long_fast()).await;
    assert_eq!(wait_for(&other, "ok").await["channels"], json!(["LongFast"]));
    drop(gateway);
    assert_eq!(wait_for(&other, "disconnected").await["is_connected"], false);
}

#[tokio::test]
async fn gateway_on_other_channel_is_reported_with_channel_name() {
    let node = MeshTestNode::start(&fake_cluster());
    let _gateway = ScriptedGateway::connect(&node, GATEWAY, &["MediumFast"]).await;
    let advice = wait_for(&node, "unknown_channel").await["advice"].take();
    let expected = r#"uses the channel "MediumFast", but the cluster serves only "LongFast""#;
    assert!(advice.as_str().unwrap().contains(expected), "{advice}");

    // A bridge subscribes to all channels, so only its packets reveal the channel.
    let mut bridge = ScriptedGateway::connect(&node, GATEWAY, &["+"]).await;
    wait_for(&node, "waiting").await;
    bridge.hear_node_info(RADIO, &Channel::new("MediumFast", &[1]).unwrap()).await;
    let health = wait_for(&node, "unknown_channel").await;
    assert_eq!((&health["advice"], &health["channels"]), (&advice, &json!([])));
}

#[tokio::test]
async fn wrong_key_missing_downlink_and_json_are_reported() {
    let node = MeshTestNode::start(&fake_cluster());
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    gateway.hear_node_info(RADIO, &Channel::new("LongFast", &[2]).unwrap()).await;
    wait_for(&node, "wrong_key").await;

    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &[]).await;
    gateway.publish(&format!("msh/2/json/LongFast/{GATEWAY}"), b"{}").await;
    wait_for(&node, "json_only").await;
    gateway.hear_node_info(RADIO, &long_fast()).await;
    wait_for(&node, "downlink_off").await;
    gateway.subscribe(&["LongFast"]).await;
    wait_for(&node, "ok").await;
}

/// With `mqtt.encryption_enabled` off, a radio publishes even encrypted channels as plaintext:
/// <https://github.com/meshtastic/firmware/issues/3549>
#[tokio::test]
async fn gateway_without_mqtt_encryption_is_reported() {
    let node = MeshTestNode::start(&fake_cluster());
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    let unencrypted = |data: Data| {
        let packet = PacketBuilder::new(GATEWAY, NodeNum::BROADCAST, 1);
        let mut envelope = packet.channel_envelope(&long_fast(), &data, GATEWAY);
        envelope.packet.as_mut().unwrap().payload = Some(Payload::Decoded(data));
        envelope
    };
    // A map report is never encrypted, and is no sign of a problem.
    let map_report = unencrypted(Data { port: 73, ..Data::default() });
    gateway.publish("msh/2/map/", &map_report.to_bytes()).await;
    gateway.hear_node_info(RADIO, &long_fast()).await;
    wait_for(&node, "ok").await;
    gateway.publish_envelope(&unencrypted(Data::text("hi"))).await;
    wait_for(&node, "encryption_off").await;
}

#[tokio::test]
async fn wrong_and_revoked_passwords_are_reported() {
    let node = MeshTestNode::start_untrusting(&fake_cluster());
    let password = node.add_gateway(GATEWAY).await;
    assert!(ScriptedGateway::log_in(&node, GATEWAY, "large4cats").await.is_none());
    wait_for(&node, "login_failed").await;
    let mut gateway = ScriptedGateway::log_in(&node, GATEWAY, &password).await.unwrap();
    gateway.subscribe(&["LongFast"]).await;
    wait_for(&node, "waiting").await;
    // The open connection does not count after the operator has issued a new password.
    node.add_gateway(GATEWAY).await;
    assert_eq!(wait_for(&node, "never_connected").await["is_connected"], false);
}
