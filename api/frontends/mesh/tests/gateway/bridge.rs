//! Tests for a radio that has no Internet access and connects through `heliograph-bridge`.

use std::{fs, future::pending};

use clap::Parser as _;
use heliograph_bridge::{Args, run};
use heliograph_mesh_sim::{
    RadioAction, RadioSimConfig, RadioSimEvent, RadioSimHandle, Seed, listen,
};
use heliograph_mesh_wire::Data;
use heliograph_testkit::eventually;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{net::TcpListener, task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    messaging::{assert_round_trip, next_text},
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, fast_forward},
};

/// A simulated radio with a bridge attached to it.
struct BridgedRadio {
    radio: RadioSimHandle,
    bridge: JoinHandle<Result<(), heliograph_bridge::BridgeError>>,
    shutdown: CancellationToken,
    /// The bridge's command line.
    args: Vec<String>,
    dir: TempDir,
}

/// Starts a radio that waits for a bridge, and returns it with its address.
async fn start_radio(config: RadioSimConfig) -> (RadioSimHandle, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().to_string();
    let seed = Seed { identity: [9; 32], run: [8; 32] };
    (listen(config, &seed, listener).unwrap(), port)
}

impl BridgedRadio {
    async fn new(config: RadioSimConfig, relay: &MeshTestNode, flags: &[&str]) -> Self {
        let (radio, port) = start_radio(config).await;
        Self::attach(radio, &port, relay, flags).await
    }

    async fn attach(
        radio: RadioSimHandle,
        port: &str,
        relay: &MeshTestNode,
        flags: &[&str],
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [password, backlog] = ["password", "backlog"].map(|name| dir.path().join(name));
        fs::write(&password, relay.add_gateway(radio.node_numbers()[0]).await).unwrap();
        let relay = format!("ws://{}", relay.client_addr);
        let args = [
            ["--radio", port],
            ["--relay", &relay],
            ["--password-file", password.to_str().unwrap()],
            ["--backlog", backlog.to_str().unwrap()],
        ];
        let args = ["heliograph-bridge"].into_iter().chain(args.into_iter().flatten());
        let args = Vec::from_iter(args.chain(flags.iter().copied()).map(String::from));
        let shutdown = CancellationToken::new();
        let bridge = tokio::spawn(run(Args::parse_from(&args), shutdown.clone().cancelled_owned()));
        Self { radio, bridge, shutdown, args, dir }
    }

    /// Stops the bridge, and checks that no message stays in its backlog for good.
    async fn shutdown(self) {
        self.shutdown.cancel();
        timeout(TEST_TIMEOUT, self.bridge)
            .await
            .expect("the bridge should shut down")
            .unwrap()
            .unwrap();
        // The bridge saves a packet that the radio sends during the shutdown, such as the ACK of
        // the last text. The next bridge must forward that packet.
        let backlog = self.dir.path().join("backlog");
        let is_empty = async || fs::metadata(&backlog).unwrap().len() == 0;
        let emptied = eventually("the bridge's backlog is empty", TEST_TIMEOUT, is_empty);
        tokio::select! {
            () = emptied => {}
            result = run(Args::parse_from(&self.args), pending()) => panic!("{result:?}"),
        }
    }
}

#[tokio::test]
async fn bridged_radio_exchanges_messages_with_web_user() {
    let cluster = fake_cluster();
    let [gateway_node, web_node] = [MeshTestNode::start(&cluster), MeshTestNode::start(&cluster)];
    let mut bridged = BridgedRadio::new(RadioSimConfig::default(), &gateway_node, &[]).await;
    assert_round_trip(&mut bridged.radio, &gateway_node, &web_node).await;
    bridged.shutdown().await;
}

#[tokio::test]
async fn new_bridge_lists_known_radios_only_after_they_show_consent() {
    let node = MeshTestNode::start(&fake_cluster());
    let (mut radio, port) = start_radio(RadioSimConfig { nodes: 3, ..Default::default() }).await;
    let [gateway, private, public] = radio.node_numbers()[..] else { unreachable!() };
    // The last of the three radios announces itself last.
    let has_met = async {
        while !matches!(
            radio.next_event().await.unwrap(),
            RadioSimEvent::PeerDiscovered { radio: 0, from, .. } if from == public
        ) {}
    };
    fast_forward(has_met).await.unwrap();
    // The restart discards the announcements that the gateway has buffered for the bridge.
    radio.apply(0, RadioAction::Restart).await;
    radio.apply(1, RadioAction::SetOkToMqtt(false)).await;
    let bridged = BridgedRadio::attach(radio, &port, &node, &[]).await;
    let alice = TestSender::register(node.client_addr, 1).await;
    alice.user.wait_for_radio(gateway).await;
    for index in [1, 2] {
        bridged.radio.apply(index, RadioAction::Broadcast(Data::text("hello all"))).await;
    }
    assert_eq!(alice.user.wait_for_radio(public).await["long_name"], "Radio 3");
    let (_, list) = alice.user.request("GET", "nodes", Value::Null).await;
    assert!(!list.to_string().contains(&private.to_string()), "{list}");
    assert_eq!(alice.user.request("GET", &format!("nodes/{private}"), Value::Null).await.0, 404);
    bridged.shutdown().await;
}

/// A radio that ignores packets from MQTT can still receive a plaintext message. The gateway radio
/// sends that message under its own node number, so it looks like an ordinary radio packet.
#[tokio::test]
async fn radio_ignoring_mqtt_is_reached_by_plaintext() {
    let node = MeshTestNode::start(&fake_cluster());
    let config = RadioSimConfig { nodes: 2, ignores_mqtt: true, ..RadioSimConfig::default() };
    let mut bridged = BridgedRadio::new(config, &node, &["--plaintext"]).await;
    let [gateway, target] = [bridged.radio.node_numbers()[0], bridged.radio.node_numbers()[1]];
    let alice = TestSender::register(node.client_addr, 1).await;
    eventually("the radio accepts text messages", TEST_TIMEOUT, async || {
        alice.user.wait_for_radio(target).await["takes_texts"] == true
    })
    .await;
    let request = json!({ "target_node_id": target, "text": "hello", "message_id": "one" });
    let (status, sent) = alice.user.request("POST", "messages", request).await;
    assert_eq!((status, &sent["state"]), (202, &json!("QUEUED")), "{sent}");
    let text = (gateway, "Alice [web]: hello".to_owned());
    assert_eq!(next_text(&mut bridged.radio, &mut None).await, text);
    alice.user.wait_for_state("one", "DELIVERED").await;

    bridged.radio.send_text(1, gateway, "hello yourself").await;
    let reply_text = async {
        let mut after = 0;
        loop {
            let path = format!("messages/changes?after={after}&wait=30");
            let (_, changes) = alice.user.request("GET", &path, Value::Null).await;
            after = changes["after"].as_u64().unwrap();
            let mut messages = changes["messages"].as_array().unwrap().iter();
            if let Some(reply) = messages.find(|message| message["direction"] == "in") {
                return reply["text"].clone();
            }
        }
    };
    assert_eq!(fast_forward(reply_text).await.unwrap(), "hello yourself");

    // A radio that uses plaintext can block web users too. It sends STOP to the gateway radio.
    bridged.radio.send_text(1, gateway, "STOP").await;
    // Skip the events for texts that the gateway radio itself received.
    let text = loop {
        match next_text(&mut bridged.radio, &mut None).await {
            (from, text) if from == gateway => break text,
            _ => {}
        }
    };
    assert!(text.contains("Done: all web users are blocked"), "{text}");
    let request = json!({ "target_node_id": target, "text": "hello?" });
    let (status, problem) = alice.user.request("POST", "messages", request).await;
    assert_eq!((status, &problem["code"]), (403, &json!("blocked")));
    bridged.shutdown().await;
}
