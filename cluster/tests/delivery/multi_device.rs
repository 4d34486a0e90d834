//! Tests for message copies to linked devices across shards, nodes and leader elections.

use std::time::Duration;

use heliograph_cluster_api::{DeviceLink, NewMessage, model::Priority};
use heliograph_testkit::{eventually, secs};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, TEST_TIMEOUT, deadline},
        device::{Device, WINDOW, ids},
    },
};

/// Registers 6 devices and links them in pairs. Some pairs share a shard and some do not.
pub(crate) async fn register_linked_pairs(cluster: &Cluster) -> Vec<Device> {
    let mut phones = Vec::new();
    for number in 0..6 {
        phones.push(Device::register(cluster, 0, &format!("phone-{number}")).await);
    }
    let link = async |device: &Device, other: &Device, id| {
        let link = DeviceLink {
            id,
            device: other.id.clone(),
            content_prefix: format!("{}:", device.id.as_str()).into(),
            peer_data: "keys".into(),
        };
        cluster.relay(1).link(&device.id, [9; 32], link, deadline()).await.unwrap();
    };
    for (id, pair) in phones.chunks(2).enumerate() {
        link(&pair[0], &pair[1], id as u64).await;
        link(&pair[1], &pair[0], id as u64).await;
    }
    phones
}

#[test]
fn sim_linked_device_gets_each_copy_once_despite_leader_crash() {
    simulate(1, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let phones = register_linked_pairs(&cluster).await;
        let links = cluster.relay(2).links(&phones[0].id, deadline()).await.unwrap();
        assert_eq!((links.len(), &links[0].device), (1, &phones[1].id));
        let leader = cluster.wait_for_leader(&phones[1].id).await;
        let survivor = (leader + 1) % NODES;
        let mut connection = phones[1].connect(&cluster, survivor, WINDOW).await;
        for number in 0..20 {
            if number == 10 {
                cluster.crash(leader);
            }
            for phone in phones.iter().step_by(2) {
                bob.send(&cluster, survivor, phone, &format!("m{number}")).await.unwrap();
            }
        }
        connection.wait_for_messages(20).await;
        assert!(connection.received.iter().all(|copy| copy.content.starts_with(b"phone-0:m")));
        for pair in phones.chunks(2) {
            let received = eventually("all copies arrive", secs(10), async || {
                let received = pair[1].receive(&cluster, survivor, Duration::ZERO).await;
                if received.len() >= 20 { Ok(received) } else { Err(ids(&received)) }
            })
            .await;
            let mut message_ids = ids(&received);
            message_ids.dedup();
            assert_eq!(message_ids.len(), 20, "{message_ids:?}");
            // Acknowledge by message id, as phones do.
            let message_ids: Vec<&str> = message_ids.iter().map(String::as_str).collect();
            assert_eq!(pair[1].acknowledge(&cluster, survivor, &message_ids).await, 20);
            assert_eq!(pair[0].receive(&cluster, survivor, Duration::ZERO).await.len(), 20);
        }
    });
}

#[test]
fn sim_large_copy_arrives_intact_and_its_blob_is_deleted() {
    /// Size of a message that is too large for a row of the state store, so it is stored separately
    /// as a blob.
    const BYTES: usize = 500_000;
    simulate(2, |seed| async move {
        let mut cluster = Cluster::start(seed).await;
        let bob = Device::register(&cluster, 0, "bob").await;
        let phones = register_linked_pairs(&cluster).await;
        let leader = cluster.wait_for_leader(&phones[1].id).await;
        let survivor = (leader + 1) % NODES;
        let mut connection = phones[1].connect(&cluster, survivor, WINDOW).await;
        for phone in phones.iter().step_by(2) {
            for id in ["large", "small"] {
                let bytes = if id == "large" { BYTES } else { 5 };
                let content = vec![b'x'; bytes].into();
                let message = bob.message(phone, id, Priority::Normal);
                let message = NewMessage { content, ..message };
                cluster.relay(survivor).send(message, deadline()).await.unwrap();
            }
            // Acknowledge the original messages before their copies reach the linked device. The
            // copies must still arrive.
            assert_eq!(phone.acknowledge(&cluster, survivor, &["large", "small"]).await, 2);
        }
        cluster.crash(leader);
        connection.wait_for_messages(2).await;
        let copy = &connection.received[0].content;
        assert!(copy.starts_with(b"phone-0:x") && copy.len() == BYTES + 8);
        for (number, phone) in phones.iter().enumerate().skip(1).step_by(2) {
            let received = eventually("both copies arrive", secs(10), async || {
                let received = phone.receive(&cluster, survivor, Duration::ZERO).await;
                if received.len() >= 2 { Ok(received) } else { Err(ids(&received)) }
            })
            .await;
            let lengths: Vec<_> = received.iter().map(|copy| copy.content.len()).collect();
            assert_eq!(lengths, [BYTES + 8, 5 + 8], "phone-{number}");
            let message_ids = ids(&received);
            let message_ids: Vec<&str> = message_ids.iter().map(String::as_str).collect();
            assert_eq!(phone.acknowledge(&cluster, survivor, &message_ids).await, 2);
        }
        cluster.start_node(leader).await;
        eventually("all blob chunks are deleted", TEST_TIMEOUT, async || {
            cluster.chunk_counts() == [0; NODES]
        })
        .await;
    });
}
