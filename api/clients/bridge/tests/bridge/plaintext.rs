//! Tests plaintext mode with simulated radios that ignore MQTT traffic.

use crate::{
    radio_transports::send_encrypted_hello,
    support::{BridgeProcess, ENVELOPE_FILTER, FakeRelay, MqttConn, TEST_TIMEOUT},
};
use heliograph_mesh_sim::{RadioSimConfig, RadioSimEvent, RadioSimHandle, Seed, listen};
use heliograph_mesh_wire::plaintext::{INBOUND_TOPIC, STATUS_TOPIC};
use rmqtt_codec::v3::Packet;
use serde_json::{Value, json};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};

const SEED: Seed = Seed { identity: [7; 32], run: [8; 32] };

/// Waits for the first simulator event for which `find` returns `Some`.
async fn wait_for_event<T>(
    radio: &mut RadioSimHandle,
    find: impl Fn(RadioSimEvent) -> Option<T>,
) -> T {
    let found = async {
        loop {
            if let Some(found) =
                find(radio.next_event().await.expect("the radio simulator should be running"))
            {
                return found;
            }
        }
    };
    timeout(TEST_TIMEOUT, found).await.expect("timed out waiting for a simulator event")
}

/// Reads from the bridge until it publishes a JSON message on `topic`. Returns that message and the
/// packet ids of all PUBACKs read before it. Acknowledges every message that the bridge publishes.
async fn next_json(conn: &mut MqttConn<TcpStream>, topic: &str) -> (Value, Vec<u16>) {
    let mut acked = Vec::new();
    loop {
        match conn.recv().await.expect("the bridge should stay connected") {
            Packet::PublishAck { packet_id } => acked.push(packet_id.get()),
            Packet::Publish(publish) => {
                conn.send(Packet::PublishAck { packet_id: publish.packet_id.unwrap() }).await;
                if publish.topic == topic {
                    return (serde_json::from_slice(&publish.payload).unwrap(), acked);
                }
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn node_ignoring_mqtt_is_reached_in_plaintext_mode() {
    let dir = tempfile::tempdir().unwrap();
    let relay = FakeRelay::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let config = RadioSimConfig { nodes: 2, ignores_mqtt: true, ..RadioSimConfig::default() };
    let mut radio = listen(config, &SEED, listener).unwrap();
    let [gateway, target] = [radio.node_numbers()[0], radio.node_numbers()[1]];
    let bridge = BridgeProcess::start(dir.path(), &address, &relay.url(), &["--plaintext"]);
    let filters = [ENVELOPE_FILTER, "mesh/outbound/+"];
    let mut conn = relay.accept_with_filters(&gateway.to_string(), &filters).await;

    send_encrypted_hello(&mut conn, target, 1).await;
    // The bridge acknowledges an invalid text too, so that the relay does not redeliver it.
    let topic = format!("mesh/outbound/{target}");
    conn.publish_to(&topic, 3, "{}".into()).await;
    let text = json!({"target_node_id": target, "text": "Alice [web]: hello", "packet_id": 77,
        "want_ack": true});
    conn.publish_to(&topic, 4, text.to_string().into()).await;
    let status = json!({"target_node_id": target, "gateway_node_id": gateway, "packet_id": 77,
        "error": 0});
    let (actual, mut acked) = next_json(&mut conn, STATUS_TOPIC).await;
    acked.sort_unstable();
    assert_eq!((actual, acked), (status, vec![1, 2, 3, 4]));
    let text = wait_for_event(&mut radio, |event| match event {
        RadioSimEvent::Text { from, text, .. } => Some((from, text)),
        _ => None,
    });
    assert_eq!(text.await, (gateway, "Alice [web]: hello".into()));

    // Close the relay connection before the radio replies. The bridge must keep the reply and
    // deliver it after reconnecting.
    drop(conn);
    radio.send_text(1, gateway, "hello \"Alice\"").await;
    wait_for_event(&mut radio, |event| {
        matches!(event, RadioSimEvent::Delivered { radio: 1, .. }).then_some(())
    })
    .await;
    let mut conn = relay.accept_with_filters(&gateway.to_string(), &filters).await;
    let (reply, _) = next_json(&mut conn, INBOUND_TOPIC).await;
    assert_eq!((&reply["text"], &reply["rssi"]), (&json!("hello \"Alice\""), &json!(-71)));
    assert_eq!(reply["source_node_id"], json!(target));
    bridge.stop().await;
}
