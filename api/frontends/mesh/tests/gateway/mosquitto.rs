//! Tests with simulated gateways that connect to a real Mosquitto, which is bridged to the relay.
//! The bridge has the configuration from the guide.

use std::{
    fs,
    net::SocketAddr,
    process::{Child, Command, Stdio},
};

use heliograph_mesh_sim::{RadioSimConfig, RadioSimHandle, Seed};
use heliograph_mesh_wire::NodeNum;
use heliograph_testkit::eventually;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::{
    messaging::{assert_round_trip, next_text},
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, free_addr},
};

const GUIDE: &str = include_str!("../../../../../docs/guides/meshtastic.md");
/// The line of the guide's configuration that the tests replace.
const GUIDE_TOPIC: &str = "topic msh/# both 1";

/// A Mosquitto process, which is stopped when the value is dropped.
struct Mosquitto {
    process: Child,
    _dir: TempDir,
}

impl Mosquitto {
    /// Starts a broker on `listen` that logs in as `login`, and waits until it is connected.
    /// `topics` replaces the last line of the guide's configuration.
    async fn start(listen: SocketAddr, node: &MeshTestNode, login: NodeNum, topics: &str) -> Self {
        let password = node.add_gateway(login).await;
        let bridge = &GUIDE[GUIDE.find("connection heliograph").unwrap()..];
        let bridge = bridge[..bridge.find(GUIDE_TOPIC).unwrap()]
            .replace("relay.example.org:8883", node.mqtt_url.strip_prefix("mqtt://").unwrap())
            .replace("bridge_capath /etc/ssl/certs", "")
            .replace("!a1b2c3d4", &login.to_string())
            .replace('…', &password);
        let bridge = Vec::from_iter(bridge.lines().map(str::trim)).join("\n");
        let listener = format!("listener {} {}\nallow_anonymous true", listen.port(), listen.ip());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mosquitto.conf");
        fs::write(&path, format!("{listener}\n{bridge}\n{topics}\n")).unwrap();
        // Debian installs the program outside the search path of ordinary users.
        let spawn =
            |program| Command::new(program).arg("-c").arg(&path).stderr(Stdio::null()).spawn();
        let process = spawn("mosquitto").or_else(|_| spawn("/usr/sbin/mosquitto"));
        let broker = Self { process: process.expect("Mosquitto should be installed"), _dir: dir };
        node.wait_for_health(login, "is_connected", json!(true)).await;
        eventually("Mosquitto listens", TEST_TIMEOUT, async || {
            TcpStream::connect(listen).await.is_ok()
        })
        .await;
        broker
    }
}

impl Drop for Mosquitto {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts a gateway that connects to the broker at `address`. `identity` determines its node id.
fn start_radio(address: SocketAddr, identity: u8, root: &str) -> RadioSimHandle {
    let config = RadioSimConfig { root_topic: root.into(), ..RadioSimConfig::default() };
    let seed = Seed { identity: [identity; 32], run: [identity + 1; 32] };
    heliograph_mesh_sim::start(config, &seed, vec![format!("mqtt://{address}")]).unwrap()
}

/// Returns the node id of the gateway that [`start_radio`] starts.
fn node_id(identity: u8) -> NodeNum {
    start_radio(free_addr(), identity, "msh").node_numbers()[0]
}

/// Asserts that messages pass in both directions between a web user and a gateway with `root`.
async fn assert_bridge_works(root: &str, topics: &str) {
    let (node, listen) = (MeshTestNode::start_untrusting(&fake_cluster()), free_addr());
    let _broker = Mosquitto::start(listen, &node, node_id(5), topics).await;
    assert_round_trip(&mut start_radio(listen, 5, root), &node, &node).await;
    node.wait_for_health(node_id(5), "diagnosis", json!("no_radios")).await;
}

#[tokio::test]
#[ignore = "requires mosquitto"]
async fn interop_messages_pass_through_bridge_with_any_filter_that_covers_root() {
    tokio::join!(
        assert_bridge_works("msh/EU_868", GUIDE_TOPIC),
        assert_bridge_works("msh/EU_868", "topic msh/EU_868/# both 1"),
        assert_bridge_works("msh/EU_868", "topic msh/EU_868/2/e/# both 1"),
        assert_bridge_works("msh/EU_868/DE/Berlin", "topic msh/# both"),
        assert_bridge_works("club/radio/north", "topic club/# both 1"),
    );
}

#[tokio::test]
#[ignore = "requires mosquitto"]
async fn interop_messages_pass_through_bridge_with_other_protocols_and_remapped_prefix() {
    let v5 = format!(
        "bridge_protocol_version mqttv50\nremote_clientid {}\ntopic club/# both 1",
        node_id(5)
    );
    tokio::join!(
        assert_bridge_works("club/north", &v5),
        assert_bridge_works("club/north", "try_private false\ntopic club/# both 1"),
        assert_bridge_works("msh/US", "notifications_local_only false\ntopic # both 1"),
        assert_bridge_works("msh/EU_868", "topic # both 1 msh/ site/one/"),
    );
}

#[tokio::test]
#[ignore = "requires mosquitto"]
async fn interop_message_stays_queued_until_bridge_subscribes_to_gateways_root() {
    let (node, listen) = (MeshTestNode::start_untrusting(&fake_cluster()), free_addr());
    let (gateway, topics) = (node_id(5), "topic msh/# out 1\ntopic msh/2/e/# in 1");
    let broker = Mosquitto::start(listen, &node, gateway, topics).await;
    let radio = start_radio(listen, 5, "msh/EU_868");
    let alice = TestSender::register(node.client_addr, 1).await;
    let (_, sent) = alice.send_text(gateway, "hello").await;
    let health = node.wait_for_health(gateway, "diagnosis", json!("downlink_off")).await;
    assert!(health["advice"].as_str().unwrap().contains("msh/EU_868/2/e/#"), "{health}");
    let status = node.admin_get(&format!("gateways/{gateway}")).await;
    assert_eq!((&status["waiting"], &status["airtime_seconds"]), (&json!(1), &json!(0)));

    // The relay remembers the root, although the gateway publishes nothing after the restart.
    drop((radio, broker));
    let _broker = Mosquitto::start(listen, &node, gateway, GUIDE_TOPIC).await;
    alice.user.wait_for_state(sent["message_id"].as_str().unwrap(), "TRANSMITTED").await;
    assert_eq!(
        node.wait_for_health(gateway, "has_downlink", json!(true)).await["root"],
        "msh/EU_868"
    );
}

#[tokio::test]
#[ignore = "requires mosquitto"]
async fn interop_one_bridge_carries_admitted_gateways_and_names_the_others() {
    let (node, listen) = (MeshTestNode::start_untrusting(&fake_cluster()), free_addr());
    let [first, second, neighbor] = [5, 7, 9].map(node_id);
    let _broker = Mosquitto::start(listen, &node, first, GUIDE_TOPIC).await;
    let unadmitted = start_radio(listen, 7, "msh/US");
    let health = node.wait_for_health(first, "diagnosis", json!("not_admitted")).await;
    assert_eq!(health["unadmitted"], json!([second]));
    drop(unadmitted);

    for gateway in [second, neighbor] {
        assert_eq!(node.admit_gateway(gateway, first).await, 200);
        node.wait_for_health(gateway, "diagnosis", json!("waiting")).await;
    }
    let mut radios = [(5, "msh/EU_868"), (7, "msh/US"), (9, "msh/US")]
        .map(|(identity, root)| start_radio(listen, identity, root));
    for (gateway, root) in [(first, "msh/EU_868"), (second, "msh/US"), (neighbor, "msh/US")] {
        let health = node.wait_for_health(gateway, "diagnosis", json!("no_radios")).await;
        assert_eq!((&health["root"], &health["unadmitted"]), (&json!(root), &json!([])));
    }
    let alice = TestSender::register(node.client_addr, 1).await;
    let airtime = async |gateway: NodeNum| -> Value {
        node.admin_get(&format!("gateways/{gateway}")).await["airtime_seconds"].take()
    };
    assert_eq!(alice.send_text(second, "to the second").await.0, 202);
    assert_eq!(next_text(&mut radios[1], &mut None).await.1, "to the second");
    // A gateway with the same root transmits the same packets, and one with another root does not.
    assert!(airtime(second).await != 0 && airtime(neighbor).await != 0);
    assert_eq!(airtime(first).await, 0);

    assert_eq!(node.admin_delete(&format!("gateways/{second}")).await.0, 200);
    assert_eq!(alice.send_text(first, "to the first").await.0, 202);
    assert_eq!(next_text(&mut radios[0], &mut None).await.1, "to the first");
}
