//! Tests for the suspension and the deletion of accounts, which both withdraw their traffic.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::{ChannelConfig, MeshConfig, WebAccess};
use heliograph_mesh_wire::{Channel, Data, NodeNum, PacketBuilder, SecretKey, User};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::{
    json_bridge::{JsonBridge, RADIO},
    scripted_gateway::{ScriptedGateway, radio_key},
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, TestUser, fake_cluster, free_addr},
};

const GATEWAY: NodeNum = NodeNum(0xa1b2_c3d4);
const POSTS: &str = "channels/LongFast/posts";

fn channel() -> Channel {
    Channel::new("LongFast", &[1]).unwrap()
}

/// Starts a node and a gateway that has heard `RADIO`.
async fn start() -> (MeshTestNode, ScriptedGateway) {
    let open =
        ChannelConfig { web_access: WebAccess::Post, ..ChannelConfig::new("LongFast", "AQ==") };
    let config = MeshConfig { channels: vec![open], ..MeshConfig::new(free_addr()) };
    let node = MeshTestNode::start_with(&fake_cluster(), config);
    let mut gateway = ScriptedGateway::connect(&node, GATEWAY, &["LongFast"]).await;
    gateway.hear_node_info(RADIO, &channel()).await;
    (node, gateway)
}

async fn suspend(node: &MeshTestNode, user: NodeNum) -> Value {
    let (status, account) = node.admin_put(&format!("suspensions/{user}")).await;
    assert_eq!(status, 200, "{account}");
    account
}

/// Queues a message and a post of `sender` at the gateway, which never confirms a transmission
/// because the test does not read from it. Returns the id of the message.
async fn queue_traffic(node: &MeshTestNode, sender: &TestSender) -> String {
    let (status, sent) = sender.send_text(RADIO, "spam").await;
    assert_eq!(status, 202, "{sent}");
    eventually("the channel has a gateway", TEST_TIMEOUT, async || {
        sender.user.request("POST", POSTS, json!({ "text": "spam" })).await.0 == 202
    })
    .await;
    wait_for_queue(node, 2).await;
    sent["message_id"].as_str().unwrap().to_owned()
}

async fn wait_for_queue(node: &MeshTestNode, length: usize) {
    eventually(&format!("the gateway has {length} jobs"), TEST_TIMEOUT, async || {
        node.admin_get(&format!("gateways/{GATEWAY}")).await["waiting"] == length
    })
    .await;
}

#[tokio::test]
async fn suspension_withdraws_waiting_traffic_and_rejects_new_traffic_until_it_is_lifted() {
    let (node, _gateway) = start().await;
    let mallory = TestSender::register(node.client_addr, 1).await;
    let id = queue_traffic(&node, &mallory).await;
    let message = mallory.encrypt(RADIO, "more").await;

    let account = suspend(&node, mallory.number).await;
    wait_for_queue(&node, 0).await;
    mallory.user.wait_for_state(&id, "FAILED").await;
    let get = async |path: &str| mallory.user.request("GET", path, Value::Null).await.1;
    assert_eq!(get(&format!("messages/{id}")).await["reason"], "account_suspended");
    assert_eq!(get("account").await["is_suspended"], true);
    assert_eq!(node.admin_get("suspensions").await, json!({ "accounts": [account] }));
    for (path, body) in [
        ("messages", message.clone()),
        ("messages/bulk", json!({ "messages": [message] })),
        (POSTS, json!({ "text": "more" })),
    ] {
        let (status, problem) = mallory.user.request("POST", path, body).await;
        assert_eq!((status, &problem["code"]), (403, &json!("account_suspended")), "{path}");
    }

    assert_eq!(node.admin_delete(&format!("suspensions/{}", mallory.number)).await.0, 200);
    assert_eq!(node.admin_get("suspensions").await, json!({ "accounts": [] }));
    assert_eq!(mallory.user.request("POST", "messages", message).await.0, 202);
}

#[tokio::test]
async fn deleting_the_account_withdraws_its_waiting_traffic() {
    let (node, _gateway) = start().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    queue_traffic(&node, &alice).await;
    assert_eq!(alice.user.request("DELETE", "account", Value::Null).await.0, 200);
    wait_for_queue(&node, 0).await;
}

#[tokio::test]
async fn deleting_the_account_removes_its_posts_even_after_a_suspension() {
    let (node, mut gateway) = start().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    let bob = TestUser::sign_in(node.client_addr, 2).await;
    eventually("the channel has a gateway", TEST_TIMEOUT, async || {
        alice.user.request("POST", POSTS, json!({ "text": "hello" })).await.0 == 202
    })
    .await;
    for _ in ["node info", "post"] {
        gateway.next_packet_from(alice.number).await;
    }
    let (_, page) = bob.request("GET", &format!("{POSTS}?wait=50"), Value::Null).await;
    assert_eq!(page["posts"][0]["text"], "hello", "{page}");

    suspend(&node, alice.number).await;
    assert_eq!(alice.user.request("DELETE", "account", Value::Null).await.0, 200);
    let changes = format!("{POSTS}?after={}&wait=5", page["after"]);
    let (_, changes) = bob.request("GET", &changes, Value::Null).await;
    assert_eq!(changes["removed"], json!([page["posts"][0]["post_id"]]), "{changes}");
    assert_eq!(bob.request("GET", POSTS, Value::Null).await.1["posts"], json!([]));
}

#[tokio::test]
async fn sign_in_reports_a_deleted_account_but_not_a_lost_one() {
    let (node, _gateway) = start().await;
    let alice = TestSender::register(node.client_addr, 1).await;
    let is_deleted = async |secret, node_id| {
        TestUser::sign_in_as(node.client_addr, secret, node_id).await.1["is_deleted"].take()
    };
    assert_eq!(is_deleted(1, Some(alice.number)).await, false);
    assert_eq!(is_deleted(2, Some(NodeNum(0x1234))).await, false, "a restore has lost it");
    assert_eq!(alice.user.request("DELETE", "account", Value::Null).await.0, 200);
    assert_eq!(is_deleted(1, None).await, true);
    // Account 2 has no tombstone, like an account that was deleted more than 2 days ago.
    assert_eq!(is_deleted(2, Some(alice.number)).await, true);
}

#[tokio::test]
async fn deleting_the_account_neither_avoids_nor_ends_a_suspension() {
    let (node, _gateway) = start().await;
    let mallory = TestSender::register(node.client_addr, 1).await;
    queue_traffic(&node, &mallory).await;
    assert_eq!(mallory.user.request("DELETE", "account", Value::Null).await.0, 200);

    let account = suspend(&node, mallory.number).await;
    wait_for_queue(&node, 0).await;
    let key = STANDARD.encode(SecretKey::new([77; 32]).public_key());
    for _ in 0..2 {
        let user = TestUser::sign_in(node.client_addr, 1).await;
        let request = json!({ "public_key": key, "name": "Not Mallory" });
        let (_, problem) = user.request("PUT", "account/node", request).await;
        assert_eq!(problem["code"], "account_suspended");
        assert_eq!(user.request("DELETE", "account", Value::Null).await.0, 200);
    }
    let found = node.admin_get(&format!("nodes/{}/accounts", mallory.number)).await;
    assert_eq!(found, json!({ "accounts": [account] }));
}

#[tokio::test]
async fn radio_gets_no_response_from_a_suspended_account() {
    let (node, mut gateway) = start().await;
    let mallory = TestSender::register(node.client_addr, 1).await;
    let alice = TestSender::register(node.client_addr, 2).await;
    suspend(&node, mallory.number).await;
    let user = User::new(RADIO, "Bob", "B", &radio_key(RADIO).public_key());
    // The gateway transmits responses in order, so a response from Mallory would come first.
    for (id, to) in [(100, mallory.number), (101, alice.number)] {
        let packet = PacketBuilder::new(RADIO, to, id);
        let request = packet.channel_envelope(&channel(), &Data::user(&user, true), GATEWAY);
        gateway.publish_envelope(&request).await;
    }
    assert_eq!(gateway.next_sender().await, alice.number);
}

#[tokio::test]
async fn author_of_plaintext_is_found_by_the_radio_and_gets_no_replies_once_suspended() {
    let node = MeshTestNode::start(&fake_cluster());
    let mallory = TestSender::register(node.client_addr, 1).await;
    let mut bridge = JsonBridge::new(&node).await;
    bridge.introduce_radio().await;
    let message = json!({ "target_node_id": RADIO, "text": "spam", "message_id": "m" });
    assert_eq!(mallory.user.request("POST", "messages", message).await.0, 202);
    bridge.accept_outbound().await;
    mallory.user.wait_for_state("m", "TRANSMITTED").await;
    bridge.publish_text("two", "go away").await;

    let found = node.admin_get(&format!("nodes/{RADIO}/accounts")).await;
    assert_eq!(found["accounts"][0]["node_id"], json!(mallory.number), "{found}");
    let name = found["accounts"][0]["account"].as_str().unwrap();
    assert_eq!(node.admin_put(&format!("suspensions/{name}")).await.0, 200);
    bridge.publish_text("three", "I have reported you").await;
    let (_, inbox) = mallory.user.request("GET", "inbox", Value::Null).await;
    assert_eq!(inbox["messages"].as_array().unwrap().len(), 1, "{inbox}");
}
