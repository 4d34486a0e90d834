//! Tests that a panic in each kind of actor and task has the result that `ARCHITECTURE.md` shows.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use heliograph_cluster_api::{
    Env,
    admin::{DiskUsage, NodeHost},
};
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
    MemoryStateDisk, MemoryStore, SnapshotStore,
};
use heliograph_transport::{NodeId, SimFabric};
use tokio::time::{sleep, timeout};

use crate::{
    Config, InitialMember, Node, NodeFailure, Stores,
    replication::{replicas::ReplicaRequest, shard::actor::ShardMessage},
};

/// Simulated time within which a node must start, fail or stop.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A host that panics once when the node measures the free disk space, if its flag is set.
#[derive(Debug, Default)]
struct PanickingHost(AtomicBool);

impl NodeHost for PanickingHost {
    fn version(&self) -> &str {
        "test"
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        assert!(!self.0.swap(false, Ordering::Relaxed), "injected panic");
        None
    }
}

/// Starts a node with empty in-memory stores.
pub(super) async fn start_node(config: Config, fabric: &SimFabric) -> Node {
    // Use the Raft timers of a simulation. The production timers skip very short sleeps, so on a
    // paused clock they can loop without the time ever advancing.
    crate::replication::raft::seed_thread_rng(0);
    let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
    let stores = Stores {
        log: log.clone(),
        state: Arc::new(MemoryStore::open(&MemoryStateDisk::new())),
        snapshots: Arc::new(SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap()),
        blobs: Arc::new(MemoryBlobStore::open(&MemoryBlobDisk::new())),
        keys: Keyring::unencrypted(),
    };
    tokio::spawn(async move {
        loop {
            log.sync();
            sleep(Duration::from_millis(5)).await;
        }
    });
    let network = fabric.start_node(config.node);
    Node::start(config, stores, network, Env::system()).await.unwrap()
}

/// Starts a cluster of one node with one shard.
async fn start(host: Arc<PanickingHost>) -> Node {
    let id = NodeId(1);
    let members = vec![InitialMember::new(id, "node-1:7000".into())];
    let config = Config { shards: 1, replicas: 1, host, ..Config::new(id, [7; 16], members) };
    let node = start_node(config, &SimFabric::new(0)).await;
    timeout(TIMEOUT, node.ready()).await.unwrap().unwrap();
    node
}

/// Checks that the node fails because of `task`, and that it can still shut down.
async fn assert_fails(node: Node, task: &'static str) {
    assert_eq!(timeout(TIMEOUT, node.failed()).await, Ok(NodeFailure::TaskFailed(task)));
    timeout(TIMEOUT, node.shutdown(Duration::ZERO)).await.expect("the node should shut down");
}

#[tokio::test(start_paused = true)]
async fn panic_in_node_actor_stops_node() {
    let node = start(Arc::default()).await;
    node.components.replicas.request(ReplicaRequest::Panic);
    assert_fails(node, "node-actor").await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_shard_actor_stops_node() {
    let node = start(Arc::default()).await;
    let shard = node.actor.get_children().pop().unwrap();
    assert!(shard.send_message(ShardMessage::Panic).is_ok());
    assert_fails(node, "shard-actor").await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_periodic_task_stops_node() {
    let host = Arc::<PanickingHost>::default();
    let node = start(Arc::clone(&host)).await;
    host.0.store(true, Ordering::Relaxed);
    assert_fails(node, "space-monitor").await;
}

#[tokio::test(start_paused = true)]
async fn panic_in_contained_or_restarting_task_leaves_node_ready() {
    let node = start(Arc::default()).await;
    let process = Arc::clone(&node.components.process);
    process.tasks.spawn::<()>("job", async { panic!("injected panic") });
    process.tasks.spawn_restarting("loop", (), |()| async { panic!("injected panic") });
    sleep(TIMEOUT).await;
    assert_eq!(node.ready().await, Ok(()));
    timeout(TIMEOUT, node.shutdown(Duration::ZERO)).await.expect("the node should shut down");
    assert_eq!(*process.failure.borrow(), None);
}
