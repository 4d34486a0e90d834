//! Compares the CPU cost of an entity change with that of a message, on three nodes in one thread
//! with in-memory disks and network.

use std::{fs, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::entities::{EntityId, EntityKind, Transaction, TxnError};

use crate::{
    simulate,
    support::{
        cluster::{Cluster, NODES, deadline},
        device::Device,
    },
};

/// Returns the CPU time used by the current thread.
fn thread_cpu_time() -> Duration {
    let schedstat = fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(schedstat.split(' ').next().unwrap().parse().unwrap())
}

/// Run with `cargo test -p heliograph-cluster --test delivery -- --ignored --nocapture cpu_cost`.
#[test]
#[ignore = "only prints measurements, which depend on the machine's load"]
fn manual_cpu_cost_of_entity_changes_and_messages() {
    const CONCURRENCY: usize = 1_000;
    const ROUNDS: usize = 10;
    simulate(1, |seed| async move {
        let cluster = Cluster::start(seed).await;
        let alice = Device::register(&cluster, 0, "alice").await;
        let mut devices = Vec::new();
        for number in 0..CONCURRENCY {
            devices.push(
                Device::register(&cluster, number % NODES, &format!("device-{number}")).await,
            );
        }
        for round in 0..ROUNDS {
            let (started, id) = (thread_cpu_time(), format!("message-{round}"));
            let sends = devices
                .iter()
                .enumerate()
                .map(|(number, device)| alice.send(&cluster, number % NODES, device, &id));
            assert!(join_all(sends).await.iter().all(Result::is_ok));
            let message_cpu = thread_cpu_time() - started;
            let started = thread_cpu_time();
            let changes = devices.iter().enumerate().map(|(number, device)| {
                let entities = cluster.node(number % NODES).entities();
                let entity = EntityId::for_device(EntityKind(1), &device.id);
                async move {
                    let count = |rows: &mut Transaction<'_>| {
                        let count = rows.get::<i64>("count")?.unwrap_or_default() + 1;
                        rows.put("count", &count);
                        Ok::<_, TxnError>(())
                    };
                    entities
                        .transact(&entity, entities.new_idempotency_key(), deadline(), count)
                        .await
                }
            });
            assert!(join_all(changes).await.iter().all(Result::is_ok));
            let change_cpu = thread_cpu_time() - started;
            let per_operation = |total: Duration| total / u32::try_from(CONCURRENCY).unwrap();
            println!(
                "{:?} per message, {:?} per entity change",
                per_operation(message_cpu),
                per_operation(change_cpu)
            );
        }
    });
}
