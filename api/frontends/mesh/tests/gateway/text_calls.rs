//! Counts the cluster calls with which the relay routes a radio's plaintext text.

use std::sync::Arc;

use heliograph_cluster_api::{
    ClusterServices,
    entities::{CommitOutcome, EntityError, EntityId, EntityView},
};
use heliograph_mesh::{MeshConfig, Plan};
use heliograph_testkit::{Interceptor, ProposeCall, ReadCall, eventually, intercept};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{
    json_bridge::{JsonBridge, RADIO},
    support::{MeshTestNode, TEST_TIMEOUT, TestSender, fake_cluster_with_secrets, free_addr},
};

/// The entity and the method of each call.
#[derive(Default)]
struct Calls(Mutex<Vec<(EntityId, &'static str)>>);

impl Interceptor for Calls {
    async fn read(&self, call: ReadCall<'_>) -> Result<EntityView, EntityError> {
        self.0.lock().push((call.entity.clone(), "read"));
        call.forward().await
    }

    async fn propose(&self, call: ProposeCall<'_>) -> Result<CommitOutcome, EntityError> {
        self.0.lock().push((call.entity.clone(), "propose"));
        call.forward().await
    }
}

struct Site {
    _node: MeshTestNode,
    calls: Arc<Calls>,
    bridge: JsonBridge,
    alice: TestSender,
}

impl Site {
    async fn start(plans: Vec<Plan>) -> Self {
        // This cluster loses no responses, so it repeats no transaction.
        let ((cluster, _), calls) = (fake_cluster_with_secrets(), Arc::<Calls>::default());
        let entities = intercept(&cluster.entities, calls.clone());
        let config = MeshConfig { plans, ..MeshConfig::new(free_addr()) };
        let node = MeshTestNode::start_with(&ClusterServices { entities, ..cluster }, config);
        let alice = TestSender::register(node.client_addr, 1).await;
        Self { bridge: JsonBridge::new(&node).await, _node: node, calls, alice }
    }

    async fn alice_has(&self, text: &str) -> bool {
        let (_, inbox) = self.alice.user.request("GET", "inbox", Value::Null).await;
        inbox["messages"].as_array().unwrap().iter().any(|message| message["text"] == text)
    }

    /// Returns the calls for a text that reaches Alice, after her first text has arrived.
    async fn calls_for_text(&mut self) -> Vec<String> {
        // A link reaches the radio's entity asynchronously. The relay ignores duplicate texts.
        eventually("Alice has the first text", TEST_TIMEOUT, async || {
            self.bridge.publish_text("one", "one").await;
            self.alice_has("one").await
        })
        .await;
        self.calls.0.lock().clear();
        self.bridge.publish_text("two", "two").await;
        let calls = std::mem::take(&mut *self.calls.0.lock());
        assert!(self.alice_has("two").await);

        let (_, alice) = self.alice.user.request("GET", "account", Value::Null).await;
        let [radio, virtual_node] =
            [RADIO, self.alice.number].map(|node| format!("{:08x}", node.0));
        // The gateway's downlink and the background tasks use other entities meanwhile.
        let describe = |(entity, method): (EntityId, &str)| match entity.key.as_str() {
            key if key == radio => Some(format!("{method} radio")),
            key if key == virtual_node => Some(format!("{method} virtual node")),
            key if alice["account"] == key => Some(format!("{method} account")),
            _ => None,
        };
        calls.into_iter().filter_map(describe).collect()
    }
}

#[tokio::test]
async fn reply_to_an_author_takes_one_transaction_of_the_radio_and_one_of_the_account() {
    let mut site = Site::start(Vec::new()).await;
    site.bridge.introduce_radio().await;
    let message = json!({ "target_node_id": RADIO, "text": "hello", "message_id": "m" });
    assert_eq!(site.alice.user.request("POST", "messages", message).await.0, 202);
    site.bridge.accept_outbound().await;
    site.alice.user.wait_for_state("m", "TRANSMITTED").await;
    let expected = ["read radio", "propose radio", "read account", "propose account"];
    assert_eq!(site.calls_for_text().await, expected);
}

#[tokio::test]
async fn text_for_a_link_also_reads_the_allowlist_of_its_account() {
    let plan = Plan { name: "guardian".into(), nodes: Some(5), ..Plan::default() };
    let mut site = Site::start(vec![plan]).await;
    let radio = json!({ "node_id": RADIO });
    assert_eq!(site.alice.user.request("POST", "account/nodes", radio).await.0, 200);
    // The allowlist's row and the account's own row take one read each.
    let link = ["read account"; 2];
    let expected = [["read radio", "propose radio"], link, ["read account", "propose account"]];
    assert_eq!(site.calls_for_text().await, expected.concat());
}
