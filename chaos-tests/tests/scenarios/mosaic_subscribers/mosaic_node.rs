//! Three Mosaic servers on simulated nodes, with one thread, paused time, and a simulated network
//! and disks.

use std::{net::IpAddr, time::Duration};

use heliograph_cluster::{Config, InitialMember, SUPPORTED_FEATURES};
use heliograph_cluster_api::{ClusterServices, Env, entities::HandlerRegistry};
use heliograph_mosaic::{self as mosaic, InProcessServer};
use heliograph_mosaic_client::MessageStream;
use heliograph_storage::Keyring;
use heliograph_transport::{Capabilities, NodeId, SimFabric};
use rand::{SeedableRng as _, rngs::SmallRng};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;

use super::sim_node::{Disk, SimClock, SimNode, sim_env};

const NODE_IDS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// Simulated duration of a disk sync. It is long enough that a crash loses some unsynced writes.
const SYNC_LATENCY: Duration = Duration::from_millis(20);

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

/// A simulated node with a Mosaic server: its disk and, while it is up, its running process.
pub(super) struct MosaicNode {
    pub(super) endpoint: Endpoint,
    id: NodeId,
    fabric: SimFabric,
    env: Env,
    disk: Disk,
    process: Option<(SimNode, CancellationToken)>,
}

impl MosaicNode {
    /// Creates three nodes without starting them.
    pub(super) fn new_cluster(seed: u64) -> [Self; 3] {
        let env = sim_env(SimClock::exact(Instant::now()), SmallRng::seed_from_u64(seed));
        let fabric = SimFabric::new(seed);
        NODE_IDS.map(|id| Self {
            endpoint: Endpoint::default(),
            id,
            fabric: fabric.clone(),
            env: env.clone(),
            disk: Disk::empty(),
            process: None,
        })
    }

    /// Starts the node and waits until it is ready.
    pub(super) async fn start(&mut self) -> anyhow::Result<()> {
        let disk = self.disk.open(Keyring::unencrypted()).with_sync_delay(|| SYNC_LATENCY);
        let members = NODE_IDS.map(|id| InitialMember::new(id, format!("n{}:1", id.0)));
        let mut config = Config::new(self.id, [7; 16], members.into());
        (config.shards, config.features) = (3, SUPPORTED_FEATURES);
        config.entity_handlers = HandlerRegistry::new(mosaic::entity_handlers())?;
        let network =
            self.fabric.start_node_with(self.id, Capabilities::new(0, SUPPORTED_FEATURES));
        let env = self.env.clone();
        let running = SimNode::start(config, disk, network, env.clone()).await;
        let node = &running.node;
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
        let cancel = CancellationToken::new();
        self.endpoint.0.send_replace(Some((server, cancel.clone())));
        self.process = Some((running, cancel));
        Ok(())
    }

    /// Returns `true` if the node leads at least one shard.
    pub(super) fn is_leader(&self) -> bool {
        let mut shards = self.process.iter().flat_map(|(running, _)| running.node.shards().all());
        shards.any(|shard| shard.fence().is_some())
    }

    /// Crashes the node and discards its unsynced log writes.
    pub(super) fn crash(&mut self) {
        let (running, cancel) = self.process.take().expect("the node should be running");
        self.endpoint.0.send_replace(None);
        cancel.cancel();
        running.crash(&self.fabric, 0);
    }
}
