//! Tests of the gateways that one MQTT login may speak for, and of the address that radios get.

use heliograph_mesh::MeshConfig;
use heliograph_mesh_wire::{Channel, Data, NodeNum, PacketBuilder};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::{
    scripted_gateway::ScriptedGateway,
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, TestUser, fake_cluster, free_addr},
};

const LOGIN: NodeNum = NodeNum(0xa1b2_c3d4);
const SECOND: NodeNum = NodeNum(0xa1b2_c3d5);

/// A connection without subscriptions, like that of a broker which only forwards to the relay.
struct Site {
    node: MeshTestNode,
    user: TestUser,
    client: ScriptedGateway,
    last_radio: u32,
}

impl Site {
    async fn new() -> Self {
        let node = MeshTestNode::start_untrusting(&fake_cluster());
        let password = node.add_gateway(LOGIN).await;
        let client = ScriptedGateway::log_in(&node, LOGIN, &password).await.unwrap();
        let user = TestUser::sign_in(node.client_addr, 9).await;
        Self { node, user, client, last_radio: 0x1000_0000 }
    }

    /// Publishes a new radio's name as `gateway`, and returns that radio.
    async fn publish_as(&mut self, gateway: NodeNum) -> NodeNum {
        self.last_radio += 1;
        self.client.number = gateway;
        let radio = NodeNum(self.last_radio);
        self.client.hear_node_info(radio, &Channel::new("LongFast", &[1]).unwrap()).await;
        radio
    }

    /// Waits until the relay accepts or drops the packets that the client publishes as `gateway`.
    async fn wait_until_accepted(&mut self, gateway: NodeNum, expected: bool) {
        eventually(&format!("{gateway} is accepted: {expected}"), TEST_TIMEOUT, async || {
            let path = format!("nodes/{}", self.publish_as(gateway).await);
            (self.user.request("GET", &path, Value::Null).await.0 == 200) == expected
        })
        .await;
    }
}

#[tokio::test]
async fn login_speaks_for_gateway_only_while_it_is_admitted() {
    let mut site = Site::new().await;
    site.wait_until_accepted(SECOND, false).await;
    assert_eq!(site.node.admit_gateway(SECOND, LOGIN).await, 200);
    site.wait_until_accepted(SECOND, true).await;
    assert_eq!(site.node.admin_delete(&format!("gateways/{SECOND}")).await.0, 200);
    site.wait_until_accepted(SECOND, false).await;
    site.node.wait_for_health(SECOND, "diagnosis", json!("no_password")).await;

    // A password of its own, and another login, each end the admission.
    let other = NodeNum(0xa1b2_c3d6);
    site.node.add_gateway(other).await;
    for has_own_password in [true, false] {
        assert_eq!(site.node.admit_gateway(SECOND, LOGIN).await, 200);
        site.wait_until_accepted(SECOND, true).await;
        match has_own_password {
            true => drop(site.node.add_gateway(SECOND).await),
            false => assert_eq!(site.node.admit_gateway(SECOND, other).await, 200),
        }
        site.wait_until_accepted(SECOND, false).await;
    }
    site.wait_until_accepted(LOGIN, true).await;
}

#[tokio::test]
async fn revoked_password_stops_all_gateways_of_connection_without_subscriptions() {
    let mut site = Site::new().await;
    let password = site.node.add_gateway(SECOND).await;
    assert_eq!(site.node.admit_gateway(SECOND, LOGIN).await, 200);
    assert!(ScriptedGateway::log_in(&site.node, SECOND, &password).await.is_none());
    site.wait_until_accepted(SECOND, true).await;
    site.node.wait_for_health(SECOND, "is_connected", json!(true)).await;
    assert_eq!(site.node.admin_delete(&format!("gateways/{LOGIN}")).await.0, 200);
    // An open connection would acknowledge texts that the relay does not store.
    site.client.wait_for_close().await;
    site.node.wait_for_health(SECOND, "diagnosis", json!("disconnected")).await;
}

#[tokio::test]
async fn diagnosis_names_limited_number_of_unadmitted_gateways_but_no_web_user() {
    let mut site = Site::new().await;
    let alice = TestSender::register(site.node.client_addr, 1).await;
    let strangers = Vec::from_iter((100..140).map(NodeNum));
    for gateway in [alice.number, strangers[0]].iter().chain(&strangers) {
        site.publish_as(*gateway).await;
    }
    let newest = Vec::from_iter(strangers.iter().rev().take(16));
    let health = site.node.wait_for_health(LOGIN, "unadmitted", json!(newest)).await;
    assert_eq!(health["diagnosis"], "not_admitted");
    let advice = health["advice"].as_str().unwrap();
    assert!(advice.contains("!0000007c and possibly others"), "{advice}");
    assert!(advice.contains("add '!0000008b' --login '!a1b2c3d4'"), "{advice}");
}

#[tokio::test]
async fn gateways_of_public_server_do_not_hide_own_unadmitted_gateways() {
    let mut site = Site::new().await;
    let (channel, remote) = (Channel::new("LongFast", &[1]).unwrap(), NodeNum(0xa1b2_c3d6));
    for stranger in 100..200 {
        site.publish_as(NodeNum(stranger)).await;
        if stranger == 150 {
            // One gateway is in range of the admitted gateway, and the other has its own root.
            site.client.number = LOGIN;
            site.client.hear_node_info(SECOND, &channel).await;
            site.publish_as(SECOND).await;
            let packet = PacketBuilder::new(remote, NodeNum::BROADCAST, 1);
            let envelope = packet.channel_envelope(&channel, &Data::text("hi"), remote);
            let topic = format!("msh/farm/2/e/LongFast/{remote}");
            site.client.publish(&topic, &envelope.to_bytes()).await;
        }
    }
    eventually("the list has both gateways", TEST_TIMEOUT, async || {
        let health = site.node.admin_get(&format!("gateways/{LOGIN}")).await["health"].take();
        let list = health["unadmitted"].as_array().cloned().unwrap_or_default();
        let is_complete = [SECOND, remote, NodeNum(199)].iter().all(|id| list.contains(&json!(id)));
        if is_complete && list[0] == json!(SECOND) { Ok(()) } else { Err(health) }
    })
    .await;
}

#[tokio::test]
async fn admission_needs_login_with_password_and_room() {
    let node = MeshTestNode::start_untrusting(&fake_cluster());
    assert_eq!(node.admit_gateway(SECOND, LOGIN).await, 422);
    node.add_gateway(LOGIN).await;
    assert_eq!(node.admit_gateway(LOGIN, LOGIN).await, 422);
    for number in (100..132).chain([100]) {
        assert_eq!(node.admit_gateway(NodeNum(number), LOGIN).await, 200);
    }
    let password = node.add_gateway(SECOND).await;
    assert_eq!(node.admit_gateway(SECOND, LOGIN).await, 422);
    assert!(ScriptedGateway::log_in(&node, SECOND, &password).await.is_some());
}

#[tokio::test]
async fn address_that_radio_cannot_store_is_refused() {
    let listen = free_addr();
    let host =
        |address_bytes: usize| "a".repeat(address_bytes - format!(":{}", listen.port()).len());
    let public_url = Some(format!("https://{}", host(63)));
    let config = MeshConfig { public_url, ..MeshConfig::new(listen) };
    let node = MeshTestNode::start_with(&fake_cluster(), config);
    for (host, is_broker, expected) in [
        (None, false, 422),
        (None, true, 200),
        (Some(host(62)), false, 200),
        (Some("192.0.2.7".into()), false, 200),
        (Some("[2001:db8::7]".into()), false, 422),
    ] {
        let request = json!({ "node_id": LOGIN, "host": host, "is_broker": is_broker });
        let (status, response) = node.admin_post("gateways", request).await;
        assert_eq!(status, expected, "{response}");
        assert!(status != 200 || host.is_none_or(|host| response["host"] == host), "{response}");
    }
}
