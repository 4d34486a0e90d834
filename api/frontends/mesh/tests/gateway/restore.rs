//! Tests that cursors and packet ids do not repeat after a restore from a backup.

use std::{collections::BTreeSet, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use heliograph_cluster_api::entities::HandlerRegistry;
use heliograph_mesh_sim::{RadioSimConfig, Seed, start};
use heliograph_testkit::{InMemoryEntities, cluster_around};
use serde_json::{Value, json};

use crate::support::{MeshTestNode, TestSender, TestUser};

pub(crate) fn new_entities() -> Arc<InMemoryEntities> {
    let handlers = HandlerRegistry::new(heliograph_mesh::entity_handlers()).unwrap();
    Arc::new(InMemoryEntities::new(handlers))
}

/// Takes a backup now, and returns the entities of a cluster that is restored from it on `day`.
pub(crate) fn restored(entities: &InMemoryEntities, day: u64) -> Arc<InMemoryEntities> {
    Arc::new(entities.restored_at(1_800_000_000_000 + day * 86_400_000))
}

async fn changes(user: &TestUser, after: &Value) -> Value {
    let path = format!("messages/changes?after={after}");
    let (status, page) = user.request("GET", &path, Value::Null).await;
    assert_eq!(status, 200, "{page}");
    page
}

fn ids(page: &Value) -> Vec<&str> {
    let messages = page["messages"].as_array().unwrap().iter();
    messages.map(|message| message["message_id"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn cursor_from_before_restore_misses_no_new_message() {
    let entities = new_entities();
    let node = MeshTestNode::start(&cluster_around(&entities));
    let mut alice = TestSender::register(node.client_addr, 1).await;
    let (config, seed) = (RadioSimConfig::default(), Seed { identity: [5; 32], run: [6; 32] });
    let simulation = start(config, &seed, vec![node.mqtt_url.clone()]).unwrap();
    let radio = simulation.node_numbers()[0];
    alice.user.wait_for_radio(radio).await;
    drop(simulation);
    let send = async |user: &TestUser, id: &str, packet_id: u32| {
        let sealed = json!([{ "packet_id": packet_id, "payload": STANDARD.encode([7; 40]) }]);
        let body = json!({ "target_node_id": radio, "message_id": id, "sealed": sealed });
        let (status, response) = user.request("POST", "messages", body).await;
        assert_eq!(status, 202, "{response}");
    };
    // The clock of the last restore is earlier than that of the restore before it.
    let backups = [1, 3, 2].map(|day| restored(&entities, day));
    send(&alice.user, "lost-1", 1).await;
    send(&alice.user, "lost-2", 2).await;
    let mut page = changes(&alice.user, &json!(0)).await;
    for (index, backup) in backups.iter().enumerate() {
        let node = MeshTestNode::start(&cluster_around(backup));
        alice.user.addr = node.client_addr;
        let id = format!("new-{index}");
        send(&alice.user, &id, 3).await;
        let next = changes(&alice.user, &page["after"]).await;
        assert_eq!(ids(&next), [&id]);
        assert_ne!(next["epoch"], page["epoch"]);
        let (event_id, event) = alice.user.next_event(page["after"].as_u64().unwrap()).await;
        assert_eq!(event["message_id"], id);
        // Webhook calls use the same number in their `webhook-id` header.
        assert!(event_id > next["epoch"].as_u64().unwrap());
        page = next;
    }
}

#[tokio::test]
async fn packet_ids_do_not_repeat_after_restores_of_same_backup() {
    let entities = new_entities();
    let node = MeshTestNode::start(&cluster_around(&entities));
    let mut alice = TestSender::register(node.client_addr, 1).await;
    let backups = [1, 2].map(|day| restored(&entities, day));
    let mut used = BTreeSet::new();
    for entities in [&entities].into_iter().chain(&backups) {
        let node = MeshTestNode::start(&cluster_around(entities));
        alice.user.addr = node.client_addr;
        let (_, response) = alice.user.request("POST", "packet-ids", json!({ "count": 4 })).await;
        used.extend(response["packet_ids"].as_array().unwrap().iter().map(Value::as_u64));
    }
    assert_eq!(used.len(), 3 * 4);
}
