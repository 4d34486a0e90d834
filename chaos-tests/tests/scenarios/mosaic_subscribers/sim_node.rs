//! Three Mosaic servers on simulated nodes: one thread, paused time, a simulated network and simulated disks.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use heliograph_cluster::{Config, InitialMember, Node, SUPPORTED_FEATURES, Stores};
use heliograph_cluster_api::{Clock, Cluster, Entropy, Env, entities::HandlerRegistry};
use heliograph_mosaic::{self as mosaic, InProcessServer};
use heliograph_mosaic_client::MessageStream;
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
    MemorySnapshots, MemoryStateDisk, MemoryStore,
};
use heliograph_transport::{Capabilities, NodeId, SimFabric};
use rand::{RngCore as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

const NODE_IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// How long a disk takes: long enough for crashes to find something unsynced.
const SYNC_LATENCY: Duration = Duration::from_millis(20);

/// Time and chance, the same for all nodes.
struct SimEnv(Instant, Mutex<SmallRng>);

impl Clock for SimEnv {
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + u64::try_from(self.0.elapsed().as_millis()).expect("it is short")
    }
}

impl Entropy for SimEnv {
    fn fill(&self, bytes: &mut [u8]) {
        self.1.lock().expect("nobody panicked").fill_bytes(bytes);
    }
}

/// Where clients reach a node while it is up; the token falls with its process.
#[derive(Clone, Default)]
pub(super) struct Endpoint(watch::Sender<Option<(InProcessServer, CancellationToken)>>);

impl Endpoint {
    /// Waits until the node is up.
    pub(super) async fn connect(&self, client: u8) -> MessageStream {
        let mut receiver = self.0.subscribe();
        let current = receiver.wait_for(Option::is_some).await.expect("we have the sender");
        let (server, cancel) = current.as_ref().expect("it was waited for");
        let (client_io, server_io) = tokio::io::duplex(4096);
        let connection = server.serve(Box::new(server_io), IpAddr::from([192, 0, 2, client]));
        tokio::spawn(cancel.clone().run_until_cancelled_owned(connection));
        MessageStream::new(client_io)
    }
}

/// A node's disks, and its process.
pub(super) struct SimNode {
    pub(super) endpoint: Endpoint,
    id: NodeId,
    fabric: SimFabric,
    env: Env,
    disks: (Arc<MemoryLogDisk>, MemoryStateDisk, MemorySnapshotDisk, MemoryBlobDisk),
    process: Option<(Node, Arc<MemoryLog>, CancellationToken)>,
}

impl SimNode {
    /// Three that are off.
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

    /// Starts the node, and waits until it serves.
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
        let cluster = Cluster {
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

    /// Whether it leads a shard.
    pub(super) fn is_leader(&self) -> bool {
        let mut shards = self.process.iter().flat_map(|(node, ..)| node.shards().all());
        shards.any(|shard| shard.fence().is_some())
    }

    /// Cuts its power.
    pub(super) fn crash(&mut self) {
        let (node, log, cancel) = self.process.take().expect("it runs");
        self.endpoint.0.send_replace(None);
        cancel.cancel();
        self.fabric.crash(self.id);
        log.crash(0);
        tokio::spawn(node.shutdown(Duration::ZERO));
    }
}
