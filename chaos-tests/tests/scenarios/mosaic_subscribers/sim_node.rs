//! Three Mosaic servers on simulated nodes, with one thread, paused time, and a simulated network
//! and disks.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use heliograph_cluster::{Config, InitialMember, Node, SUPPORTED_FEATURES, Stores};
use heliograph_cluster_api::{Clock, ClusterServices, Entropy, Env, entities::HandlerRegistry};
use heliograph_mosaic::{self as mosaic, InProcessServer};
use heliograph_mosaic_client::MessageStream;
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
    MemorySnapshots, MemoryStateDisk, MemoryStore,
};
use heliograph_transport::{Capabilities, NodeId, SimFabric};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

const NODE_IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Simulated duration of a disk sync. It is long enough that a crash loses some unsynced writes.
const SYNC_LATENCY: Duration = Duration::from_millis(20);

/// Simulated clock and random number generator shared by all nodes.
struct SimEnv(Instant, Mutex<SmallRng>);

impl Clock for SimEnv {
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000
            + u64::try_from(self.0.elapsed().as_millis())
                .expect("the elapsed milliseconds fit in a u64")
    }
}

impl Entropy for SimEnv {
    fn fill(&self, bytes: &mut [u8]) {
        self.1.lock().expect("no thread panics while holding the lock").fill_bytes(bytes);
    }
}

/// The place where test clients connect to a simulated node. While the node runs, it holds the
/// node's server and a cancellation token. A crash cancels the token, which closes all client
/// connections.
#[derive(Clone, Default)]
pub(super) struct Endpoint(watch::Sender<Option<(InProcessServer, CancellationToken)>>);

impl Endpoint {
    /// Waits until the node is up and opens a connection to it.
    pub(super) async fn connect(&self, client: u8) -> MessageStream {
        let mut receiver = self.0.subscribe();
        let current =
            receiver.wait_for(Option::is_some).await.expect("`self` holds the watch sender");
        let (server, cancel) = current.as_ref().expect("`wait_for` returned a `Some` value");
        let (client_io, server_io) = tokio::io::duplex(4096);
        let connection = server.serve(Box::new(server_io), IpAddr::from([192, 0, 2, client]));
        tokio::spawn(cancel.clone().run_until_cancelled_owned(connection));
        MessageStream::new(client_io)
    }
}

/// A simulated node: its disks and, while it is up, its running process.
pub(super) struct SimNode {
    pub(super) endpoint: Endpoint,
    id: NodeId,
    fabric: SimFabric,
    env: Env,
    disks: (Arc<MemoryLogDisk>, MemoryStateDisk, MemorySnapshotDisk, MemoryBlobDisk),
    process: Option<(Node, Arc<MemoryLog>, CancellationToken)>,
}

impl SimNode {
    /// Creates three nodes without starting them.
    pub(super) fn new_cluster(seed: u64) -> [Self; 3] {
        let sim_env = Arc::new(SimEnv(Instant::now(), Mutex::new(SmallRng::seed_from_u64(seed))));
        let fabric = SimFabric::new(seed);
        NODE_IDS.map(|id| Self {
            endpoint: Endpoint::default(),
            id,
            fabric: fabric.clone(),
            env: Env { clock: sim_env.clone(), entropy: sim_env.clone() },
            disks: (
                MemoryLogDisk::new(),
                MemoryStateDisk::new(),
                MemorySnapshotDisk::new(),
                MemoryBlobDisk::new(),
            ),
            process: None,
        })
    }

    /// Starts the node and waits until it is ready.
    pub(super) async fn start(&mut self) -> anyhow::Result<()> {
        let (cancel, queued) = (CancellationToken::new(), Arc::new(Notify::new()));
        let wake = Arc::clone(&queued);
        let log = Arc::new(MemoryLog::new(
            Arc::clone(&self.disks.0),
            Box::new(move || wake.notify_one()),
        ));
        let disk = Arc::clone(&log);
        tokio::spawn(cancel.clone().run_until_cancelled_owned(async move {
            loop {
                queued.notified().await;
                sleep(SYNC_LATENCY).await;
                disk.sync();
            }
        }));
        let members = NODE_IDS.map(|id| InitialMember::new(id, format!("n{}:1", id.0)));
        let mut config = Config::new(self.id, [7; 16], members.into());
        (config.shards, config.features) = (3, SUPPORTED_FEATURES);
        config.entity_handlers = HandlerRegistry::new(mosaic::entity_handlers())?;
        let stores = Stores {
            log: log.clone(),
            state: Arc::new(MemoryStore::open(&self.disks.1)),
            snapshots: Arc::new(MemorySnapshots::open(&self.disks.2)?),
            blobs: Arc::new(MemoryBlobStore::open(&self.disks.3)),
            keys: Keyring::unencrypted(),
        };
        let network =
            self.fabric.start_node_with(self.id, Capabilities::new(0, SUPPORTED_FEATURES));
        let env = self.env.clone();
        let node = Node::start(config, stores, network, env.clone()).await?;
        node.ready().await?;
        let (relay, entities) = (node.relay(), node.entities());
        let cluster = ClusterServices {
            relay,
            entities,
            blobs: node.blobs(),
            admin: node.admin(),
            alarms: node.alarms(),
            env,
        };
        let server =
            InProcessServer::open(&mosaic::MosaicConfig::new(([127, 0, 0, 1], 0).into()), cluster)
                .await;
        self.endpoint.0.send_replace(Some((server, cancel.clone())));
        self.process = Some((node, log, cancel));
        Ok(())
    }

    /// Returns `true` if the node leads at least one shard.
    pub(super) fn is_leader(&self) -> bool {
        let mut shards = self.process.iter().flat_map(|(node, ..)| node.shards().all());
        shards.any(|shard| shard.fence().is_some())
    }

    /// Crashes the node and discards its unsynced log writes.
    pub(super) fn crash(&mut self) {
        let (node, log, cancel) = self.process.take().expect("the node should be running");
        self.endpoint.0.send_replace(None);
        cancel.cancel();
        self.fabric.crash(self.id);
        log.crash(0);
        tokio::spawn(node.shutdown(Duration::ZERO));
    }
}
