//! Three Mosaic servers on simulated nodes: one thread, paused time, a simulated network and simulated disks.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use heliograph_cluster::{Config, FEATURES_KNOWN, FirstMember, Node, Storages};
use heliograph_contracts::{Clock, Cluster, Entropy, Surroundings, entities::Domains};
use heliograph_mosaic::{self as mosaic, Piped};
use heliograph_mosaic_client::Stream;
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobs, MemoryDisk, MemoryLog, MemorySnapshotDisk,
    MemorySnapshots, MemoryStateDisk, MemoryStore,
};
use heliograph_transport::{Announcement, NodeId, SimFabric};
use rand::{RngCore as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

const IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// How long a disk takes: long enough for crashes to find something unsynced.
const SYNC: Duration = Duration::from_millis(20);

/// Time and chance, the same for all nodes.
struct Nature(Instant, Mutex<SmallRng>);

impl Clock for Nature {
    fn wall_ms(&self) -> u64 {
        1_800_000_000_000 + u64::try_from(self.0.elapsed().as_millis()).expect("it is short")
    }
}

impl Entropy for Nature {
    fn fill(&self, bytes: &mut [u8]) {
        self.1.lock().expect("nobody panicked").fill_bytes(bytes);
    }
}

/// Where clients reach a node while it is up; the token falls with its process.
#[derive(Clone, Default)]
pub(super) struct Port(watch::Sender<Option<(Piped, CancellationToken)>>);

impl Port {
    /// Waits until the node is up.
    pub(super) async fn connect(&self, client: u8) -> Stream {
        let mut port = self.0.subscribe();
        let open = port.wait_for(Option::is_some).await.expect("we have the sender");
        let (server, life) = open.as_ref().expect("it was waited for");
        let (near, far) = tokio::io::duplex(4096);
        let served = server.serve(Box::new(far), IpAddr::from([192, 0, 2, client]));
        tokio::spawn(life.clone().run_until_cancelled_owned(served));
        Stream::over(near)
    }
}

/// A node's disks, and its process.
pub(super) struct Machine {
    pub(super) port: Port,
    id: NodeId,
    fabric: SimFabric,
    surroundings: Surroundings,
    disks: (Arc<MemoryDisk>, MemoryStateDisk, MemorySnapshotDisk, MemoryBlobDisk),
    process: Option<(Node, Arc<MemoryLog>, CancellationToken)>,
}

impl Machine {
    /// Three that are off.
    pub(super) fn three(seed: u64) -> [Self; 3] {
        let nature = Arc::new(Nature(Instant::now(), Mutex::new(SmallRng::seed_from_u64(seed))));
        let fabric = SimFabric::new(seed);
        IDS.map(|id| Self {
            port: Port::default(),
            id,
            fabric: fabric.clone(),
            surroundings: Surroundings { clock: nature.clone(), entropy: nature.clone() },
            disks: (
                MemoryDisk::new(),
                MemoryStateDisk::new(),
                MemorySnapshotDisk::new(),
                MemoryBlobDisk::new(),
            ),
            process: None,
        })
    }

    /// Starts the node, and waits until it serves.
    pub(super) async fn boot(&mut self) -> anyhow::Result<()> {
        let (life, queued) = (CancellationToken::new(), Arc::new(Notify::new()));
        let wake = Arc::clone(&queued);
        let log = Arc::new(MemoryLog::new(
            Arc::clone(&self.disks.0),
            Box::new(move || wake.notify_one()),
        ));
        let disk = Arc::clone(&log);
        tokio::spawn(life.clone().run_until_cancelled_owned(async move {
            loop {
                queued.notified().await;
                sleep(SYNC).await;
                disk.sync();
            }
        }));
        let members = IDS.map(|id| FirstMember::new(id, format!("n{}:1", id.0)));
        let mut config = Config::new(self.id, [7; 16], members.into());
        (config.shards, config.features) = (3, FEATURES_KNOWN);
        config.domains = Domains::new(mosaic::domains())?;
        let storages = Storages {
            log: log.clone(),
            state: Arc::new(MemoryStore::open(&self.disks.1)),
            snapshots: Arc::new(MemorySnapshots::open(&self.disks.2)?),
            blobs: Arc::new(MemoryBlobs::open(&self.disks.3)),
            keys: Keyring::unsealed(),
        };
        let network = self.fabric.node_announcing(self.id, Announcement::new(0, FEATURES_KNOWN));
        let surroundings = self.surroundings.clone();
        let node = Node::start(config, storages, network, surroundings.clone()).await?;
        node.ready().await?;
        let (relay, entities) = (node.relay(), node.entities());
        let cluster = Cluster {
            relay,
            entities,
            blobs: node.blobs(),
            admin: node.admin(),
            alarms: node.alarms(),
            surroundings,
        };
        let server = Piped::open(&mosaic::Config::at(([127, 0, 0, 1], 0).into()), cluster).await;
        self.port.0.send_replace(Some((server, life.clone())));
        self.process = Some((node, log, life));
        Ok(())
    }

    /// Whether it leads a shard.
    pub(super) fn leads(&self) -> bool {
        let mut shards = self.process.iter().flat_map(|(node, ..)| node.shards().all());
        shards.any(|shard| shard.fence().is_some())
    }

    /// Cuts its power.
    pub(super) fn crash(&mut self) {
        let (node, log, life) = self.process.take().expect("it runs");
        self.port.0.send_replace(None);
        life.cancel();
        self.fabric.crash(self.id);
        log.crash(0);
        tokio::spawn(node.shutdown(Duration::ZERO));
    }
}
