//! Tests for radios that change their key, write first, or announce restrictions.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_mesh::{MeshConfig, Plan};
use heliograph_mesh_sim::{RadioAction, RadioSimConfig, RadioSimEvent, RadioSimHandle, Seed};
use heliograph_mesh_wire::{Data, NodeNum, SecretKey, SharedContact, User};
use heliograph_testkit::eventually;
use serde_json::{Value, json};

use crate::{
    messaging::next_text,
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster, fast_forward, free_addr},
};

/// Index of the radio that the tests talk to. Radio 0 is its gateway.
const RADIO: usize = 1;

/// A cluster node, a gateway with one more radio, and a web user.
struct Site {
    node: MeshTestNode,
    radios: RadioSimHandle,
    number: NodeNum,
    alice: TestSender,
}

impl Site {
    async fn start(plans: Vec<Plan>, config: RadioSimConfig) -> Self {
        let mesh_config = MeshConfig { plans, ..MeshConfig::new(free_addr()) };
        let node = MeshTestNode::start_with(&fake_cluster(), mesh_config);
        let seed = Seed { identity: [5; 32], run: [6; 32] };
        let radios =
            heliograph_mesh_sim::start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
        let number = *radios.node_numbers().last().unwrap();
        let alice = TestSender::register(node.client_addr, 1).await;
        alice.user.wait_for_radio(number).await;
        Self { node, radios, number, alice }
    }

    /// Starts a site without plans, and waits until the radio is listed.
    async fn with_listed_radio() -> Self {
        Self::start(Vec::new(), RadioSimConfig { nodes: 2, ..RadioSimConfig::default() }).await
    }

    /// Starts a site whose radio has just arrived, has "OK to MQTT" off and has not transmitted.
    async fn with_unknown_radio(is_server_private: bool) -> Self {
        let config = RadioSimConfig { is_server_private, ..RadioSimConfig::default() };
        let mut site = Self::start(Vec::new(), config).await;
        let config = RadioSimConfig { nodes: 2, ..RadioSimConfig::default() };
        let seed = Seed { identity: [7; 32], run: [8; 32] };
        let unreachable = vec!["mqtt://127.0.0.1:1".to_owned()];
        let elsewhere = heliograph_mesh_sim::start(config, &seed, unreachable).unwrap();
        elsewhere.apply(RADIO, RadioAction::SetOkToMqtt(false)).await;
        assert_eq!(elsewhere.roam(RADIO, &mut site.radios).await, Some(RADIO));
        site.number = site.radios.node_numbers()[RADIO];
        site
    }

    async fn get(&self, path: &str) -> Value {
        self.alice.user.request("GET", path, Value::Null).await.1
    }

    /// Waits until the radio's entry in the API fulfills `condition`, and returns the entry.
    async fn radio_when(&self, condition: impl Fn(&Value) -> bool) -> Value {
        eventually("the radio's entry is updated", TEST_TIMEOUT, async || {
            let radio = self.get(&format!("nodes/{}", self.number)).await;
            if condition(&radio) { Ok(radio) } else { Err(radio) }
        })
        .await
    }

    async fn radio_key(&self) -> Value {
        json!(STANDARD.encode(self.radios.public_key(RADIO).await.unwrap()))
    }

    async fn accept(&self, key: &Value) -> (u16, Value) {
        let path = format!("nodes/{}/key", self.number);
        self.alice.user.request("PUT", &path, json!({ "public_key": key })).await
    }

    /// Adds Alice to the radio with her contact link, as the Meshtastic app does.
    async fn import_contact(&self) {
        let url = self.get("account").await["contact_url"].as_str().unwrap().to_owned();
        let SharedContact { number, user } = SharedContact::from_url(&url).unwrap();
        let (number, user) = (NodeNum(number), user.unwrap());
        let (name, public_key) = (user.long_name(), user.public_key[..].try_into().unwrap());
        self.radios.apply(RADIO, RadioAction::ImportContact { number, name, public_key }).await;
    }

    /// Makes the radio broadcast a node info with this key and these changes.
    async fn broadcast_user(&self, key: &[u8], change: impl FnOnce(&mut User)) {
        let mut user = User::new(self.number, "Hut", "H", key);
        change(&mut user);
        self.radios.apply(RADIO, RadioAction::Broadcast(Data::user(&user, false))).await;
    }

    async fn wait_for_event(&mut self, is_expected: impl Fn(&RadioSimEvent) -> bool) {
        let wait = async { while !is_expected(&self.radios.next_event().await.unwrap()) {} };
        fast_forward(wait).await.expect("the radio should report the event");
    }

    /// Sends a text from the radio, waits for its acknowledgment and returns the stored message.
    async fn write_to_alice(&mut self, text: &str) -> Value {
        self.radios.send_text(RADIO, self.alice.number, text).await;
        self.wait_for_event(|event| matches!(event, RadioSimEvent::Delivered { .. })).await;
        self.get("inbox").await["messages"].as_array().unwrap().last().unwrap().clone()
    }

    async fn assert_alice_reaches_radio(&mut self) {
        let (status, sent) = self.alice.send_text(self.number, "hello").await;
        assert_eq!(status, 202, "{sent}");
        let expected = (self.alice.number, "hello".to_owned());
        assert_eq!(next_text(&mut self.radios, &mut None).await, expected);
    }

    fn decrypt(&self, message: &Value, key: &Value) -> Option<String> {
        let decode = |text: &Value| STANDARD.decode(text.as_str().unwrap()).unwrap();
        let shared_key = self.alice.key.shared_key(&decode(key).try_into().unwrap()).unwrap();
        let sender = if message["direction"] == "in" { self.number } else { self.alice.number };
        let id = u32::try_from(message["sealed"]["packet_id"].as_u64().unwrap()).unwrap();
        let data = shared_key.decrypt(&decode(&message["sealed"]["payload"]), sender, id).ok()?;
        data.as_text().map(str::to_owned)
    }
}

#[tokio::test]
async fn reset_radio_is_reachable_after_user_accepts_its_key() {
    let mut site = Site::with_listed_radio().await;
    let old_key = site.radio_key().await;
    let (_, first) = site.alice.send_text(site.number, "before").await;
    let first_id = first["message_id"].as_str().unwrap();
    site.alice.user.wait_for_state(first_id, "DELIVERED").await;

    site.radios.apply(RADIO, RadioAction::ChangeKey).await;
    let new_key = site.radio_key().await;
    let radio = site.radio_when(|radio| radio["new_public_key"] == new_key).await;
    assert_eq!(radio["public_key"], old_key);

    // The radio's text is readable before Alice accepts the key, but not under the accepted key.
    site.import_contact().await;
    let inbound = site.write_to_alice("I was reset").await;
    assert_eq!(
        (&inbound["public_key"], &inbound["other_public_keys"]),
        (&old_key, &json!([new_key]))
    );
    assert_eq!(site.decrypt(&inbound, &new_key).as_deref(), Some("I was reset"));

    let (status, radio) = site.accept(&new_key).await;
    assert_eq!(
        (status, &radio["public_key"], &radio["new_public_key"]),
        (200, &new_key, &Value::Null)
    );
    site.assert_alice_reaches_radio().await;
    let history = site.get(&format!("messages/{first_id}")).await;
    assert_eq!(site.decrypt(&history, &history["public_key"]).as_deref(), Some("before"));

    let bob = TestSender::register(site.node.client_addr, 2).await;
    for (user, key) in [(&site.alice.user, &new_key), (&bob.user, &old_key)] {
        let (_, list) = user.request("GET", "nodes", Value::Null).await;
        let mut radios = list["nodes"].as_array().unwrap().iter();
        let listed = radios.find(|radio| radio["node_id"] == json!(site.number)).unwrap();
        assert_eq!(&listed["public_key"], key);
    }
}

#[tokio::test]
async fn forged_key_does_not_disturb_messages() {
    let mut site = Site::with_listed_radio().await;
    let forged = SecretKey::new([66; 32]).public_key();
    site.broadcast_user(&forged, |user| user.is_unmessagable = Some(true)).await;
    let radio = site.radio_when(|radio| radio["new_public_key"] == STANDARD.encode(forged)).await;
    assert_ne!(radio["long_name"], "Hut");
    site.assert_alice_reaches_radio().await;
    // Accepting the current key again dismisses the warning.
    assert_eq!(site.accept(&radio["public_key"]).await.1["new_public_key"], Value::Null);
}

#[tokio::test]
async fn free_user_who_never_sent_receives_first_text_after_node_info_request() {
    let free = Plan { name: "free".into(), messages: Some(0), answers: Some(5), ..Plan::default() };
    let mut site =
        Site::start(vec![free], RadioSimConfig { nodes: 2, ..RadioSimConfig::default() }).await;
    let alice = site.alice.number;
    site.radios.apply(RADIO, RadioAction::RequestNodeInfo(alice)).await;
    site.wait_for_event(|event| {
        matches!(event, RadioSimEvent::PeerDiscovered { radio: RADIO, from, name }
            if *from == alice && name == "Alice [web]")
    })
    .await;
    let message = site.write_to_alice("anyone there?").await;
    assert_eq!(site.decrypt(&message, &message["public_key"]).as_deref(), Some("anyone there?"));
    assert_eq!(site.get("billing/subscription").await["answers_left"], 4);
}

/// The radio knows the user's key, but not the reverse, as in
/// <https://github.com/meshtastic/Meshtastic-Android/issues/1310>.
#[tokio::test]
async fn text_from_radio_with_unknown_key_is_kept_and_starts_key_exchange() {
    let mut site = Site::with_unknown_radio(true).await;
    site.import_contact().await;
    let message = site.write_to_alice("hello").await;
    assert_eq!(message["public_key"], Value::Null);
    // The gateway learns Alice from the request for the radio's node info.
    let alice = site.alice.number;
    site.wait_for_event(|event| {
        matches!(event, RadioSimEvent::PeerDiscovered { radio: 0, from, .. } if *from == alice)
    })
    .await;
    // The firmware ignores requests for 10 minutes after its last node info.
    site.radios.apply(RADIO, RadioAction::Announce).await;
    let radio = site.radio_when(|radio| radio["public_key"].is_string()).await;
    assert_eq!(site.decrypt(&message, &radio["public_key"]).as_deref(), Some("hello"));
}

#[tokio::test]
async fn unlisted_radio_can_be_answered_only_by_user_it_wrote_to() {
    let mut site = Site::with_unknown_radio(true).await;
    site.radios.apply(RADIO, RadioAction::Announce).await;
    site.import_contact().await;
    site.write_to_alice("hello").await;
    site.assert_alice_reaches_radio().await;
    assert_eq!(site.radio_when(|_| true).await["long_name"], "");
    let bob = TestSender::register(site.node.client_addr, 2).await;
    let path = format!("nodes/{}", site.number);
    assert_eq!(bob.user.request("GET", &path, Value::Null).await.0, 404);
    let key = json!({ "public_key": STANDARD.encode(bob.key.public_key()) });
    assert_eq!(bob.user.request("PUT", &format!("{path}/key"), key).await.0, 404);
    let list = bob.user.request("GET", "nodes", Value::Null).await.1.to_string();
    assert!(!list.contains(&site.number.to_string()), "{list}");
}

/// A gateway sends such a radio's encrypted texts to a public address, but not its node info.
#[tokio::test]
async fn radio_whose_node_info_never_arrives_can_be_answered_with_entered_key() {
    let mut site = Site::with_unknown_radio(false).await;
    site.radios.apply(RADIO, RadioAction::Announce).await;
    site.import_contact().await;
    let message = site.write_to_alice("hello").await;
    assert_eq!(site.radio_when(|_| true).await["public_key"], Value::Null);
    let (status, radio) = site.accept(&site.radio_key().await).await;
    assert_eq!(status, 200, "{radio}");
    assert_eq!(site.decrypt(&message, &radio["public_key"]).as_deref(), Some("hello"));
    site.assert_alice_reaches_radio().await;
}

#[tokio::test]
async fn announced_restrictions_reject_messages() {
    let site = Site::with_listed_radio().await;
    let key = site.radios.public_key(RADIO).await.unwrap();
    // Role 2 is a router. Older firmware does not send `is_unmessagable`.
    site.broadcast_user(&key, |user| user.role = 2).await;
    site.radio_when(|radio| radio["is_unmessagable"] == true).await;
    assert_eq!(site.alice.send_text(site.number, "hi").await.1["code"], "radio_unmessagable");
    site.broadcast_user(&[], |user| user.is_licensed = true).await;
    site.radio_when(|radio| radio["is_licensed"] == true).await;
    assert_eq!(site.alice.send_text(site.number, "hi").await.1["code"], "radio_licensed");
    site.broadcast_user(&key, |user| (user.role, user.is_unmessagable) = (2, Some(false))).await;
    site.radio_when(|radio| radio["is_licensed"] == false).await;
    assert_eq!(site.alice.send_text(site.number, "hi").await.0, 202);
}

/// A radio can have a key of 32 zero bytes:
/// <https://github.com/meshtastic/Meshtastic-Android/issues/4522>.
#[tokio::test]
async fn zero_key_is_not_pinned() {
    let site = Site::with_listed_radio().await;
    assert_eq!(site.node.admin_delete(&format!("nodes/{}/key", site.number)).await.0, 200);
    site.broadcast_user(&[0; 32], |_| {}).await;
    assert_eq!(
        site.radio_when(|radio| radio["long_name"] == "Hut").await["public_key"],
        Value::Null
    );
    site.radios.apply(RADIO, RadioAction::Announce).await;
    let key = site.radio_key().await;
    site.radio_when(|radio| radio["public_key"] == key).await;
    assert_eq!(site.accept(&json!(STANDARD.encode([0; 32]))).await.0, 422);
}

#[tokio::test]
async fn contact_link_follows_changes_of_own_key() {
    let node = MeshTestNode::start(&fake_cluster());
    let alice = TestSender::register(node.client_addr, 1).await;
    // The public key of the test vectors in `heliograph-mesh-wire`.
    let key = "dtehtT6K5taeQOvayd9OaQVnJMZtILSxJ+Lz+91Gg1k=";
    let body = json!({ "public_key": key, "name": "Ann" });
    assert_eq!(alice.user.request("PUT", "account/node", body).await.0, 200);
    let (_, account) = alice.user.request("GET", "account", Value::Null).await;
    // The protobuf definitions of the Meshtastic project produce this link for a messagable
    // CLIENT_MUTE node with private hardware.
    let expected = "https://meshtastic.org/v/#CI7RuMAFEkQKCSE1ODBlMjg4ZRIJQW5uIFt3ZWJdGgNBbm4o_wE4AUIgdtehtT6K5taeQOvayd9OaQVnJMZtILSxJ-Lz-91Gg1lIAA";
    assert_eq!(account["contact_url"], expected);
    let body = json!({ "public_key": STANDARD.encode([0; 32]), "name": "Ann" });
    assert_eq!(alice.user.request("PUT", "account/node", body).await.0, 422);
}

#[tokio::test]
async fn account_cannot_claim_id_of_registered_gateway() {
    let node = MeshTestNode::start(&fake_cluster());
    let keys = [[8; 32], [9; 32]].map(|secret| SecretKey::new(secret).public_key());
    let [login, admitted] = keys.map(|key| NodeNum::from_public_key(&key));
    node.add_gateway(login).await;
    assert_eq!(node.admit_gateway(admitted, login).await, 200);
    let mallory = TestSender::register(node.client_addr, 1).await;
    for key in keys {
        let request = json!({ "public_key": STANDARD.encode(key), "name": "Mallory" });
        let (_, problem) = mallory.user.request("PUT", "account/node", request).await;
        assert_eq!(problem["code"], "node_id_taken");
    }
}
