//! Sharded, Raft-replicated mailboxes and entities.
//!
//! This crate implements the traits of `heliograph_cluster_api`, which is all that frontends depend
//! on. Start with [`Node`] and [`Config`].
//!
//! # Example
//!
//! Start a cluster of one node, with in-memory stores and a simulated network, and register a
//! device:
//!
//! ```
//! use std::{sync::Arc, time::Duration};
//!
//! use heliograph_cluster::{Config, InitialMember, Node, NodeId, Stores};
//! use heliograph_cluster_api::{Env, Registration, RegistrationProof, model::DeviceId};
//! use heliograph_storage::{
//!     Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
//!     MemorySnapshots, MemoryStateDisk, MemoryStore,
//! };
//! use heliograph_transport::SimFabric;
//! use tokio::time::{Instant, sleep};
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
//! let stores = Stores {
//!     log: log.clone(),
//!     state: Arc::new(MemoryStore::open(&MemoryStateDisk::new())),
//!     snapshots: Arc::new(MemorySnapshots::open(&MemorySnapshotDisk::new())?),
//!     blobs: Arc::new(MemoryBlobStore::open(&MemoryBlobDisk::new())),
//!     keys: Keyring::unencrypted(),
//! };
//! // The in-memory log completes writes only when it is synced.
//! tokio::spawn(async move {
//!     loop {
//!         log.sync();
//!         sleep(Duration::from_millis(1)).await;
//!     }
//! });
//!
//! let id = NodeId(1);
//! let members = vec![InitialMember::new(id, "node-1:7000".into())];
//! let config = Config { shards: 2, replicas: 1, ..Config::new(id, [7; 16], members) };
//! let network = SimFabric::new(0).start_node(id);
//! let node = Node::start(config, stores, network, Env::system()).await?;
//! node.ready().await?;
//!
//! let (relay, timeout) = (node.relay(), Duration::from_secs(5));
//! let device = DeviceId::new("alice")?;
//! let (proof, network) = (RegistrationProof::Signature, Default::default());
//! let registration = Registration { device: device.clone(), public_key: [9; 32], proof, network };
//! let api_key = relay.register(registration, Instant::now() + timeout).await?;
//! let principal = relay.authenticate(&api_key, Instant::now() + timeout).await?;
//! assert_eq!(principal.device, device);
//!
//! node.shutdown(timeout).await;
//! # Ok(())
//! # }
//! ```
//!
//! # Modules
//!
//! The deterministic code is in `heliograph_cluster_state`: the shard and metadata state machines
//! and the placement planner. Its [`machine`] and [`model`] modules are re-exported here.
//!
//! The modules form layers. Each module imports only modules that come later in this list.
//!
//! - `node`: creates and connects all components, supervises the actors and dispatches peer RPCs.
//! - `replica_moves`: decides where replicas should be, and changes Raft memberships to match.
//! - `splits`: splits a shard by forking its Raft group.
//! - `admin`: handlers for operator requests.
//! - [`backup`]: the backup format, and restore.
//! - [`quorum_recovery`]: offline recovery after a group has lost its quorum.
//! - `integrity`: detection of rolled-back disks and diverged replicas, and salvage.
//! - `maintenance`: checkpoints, scrubbing and storage key rotation.
//! - `coordination`: bootstrap, heartbeats, elections, draining and reactions to disk failures.
//! - `relay`: implements the frontends' `Relay` interface with the modules that follow.
//! - `sessions`: the subscriptions and leases of client connections, and delivery to them.
//! - `calls`: call signaling and audio.
//! - `devices`: registration, API keys, contacts and bans.
//! - `entities`: entity transactions, outboxes and watches.
//! - `messages`: storing, reading and acknowledging messages.
//! - `routing`: finds and calls a shard's leader.
//! - `leader`: the leases, quotas and other in-memory state of the shards that this node leads.
//! - `mailbox`: the actors that deliver each mailbox's messages.
//! - `blobs`: replication of large data outside the Raft log.
//! - `readiness`: decides whether the node is ready to serve clients.
//! - `replicas`: the Raft replicas that run on this node, and their stores.
//! - `shard`: batching of commands into Raft proposals.
//! - `membership`: this node's view of the members, their liveness and the shard leaders.
//! - `health`: disk health and alarms.
//! - `process`: the identity and lifetime of this node's process.
//! - `config`: the startup configuration.
//! - `raft`: openraft on top of our log, state store and network.
//! - `catch_up`: paces the transfers of snapshots and missing blobs.
//! - `disk_space`: decides which writes fit on the disk.
//! - `rpc`: typed requests between nodes, and the join and heartbeat messages.
//! - `ticks`: periodic messages for actors.
//! - `traces`: sampling and recording of trace spans.
//! - `traffic`: counts accepted, delivered and rejected messages.
//! - [`metrics`]: metric names and descriptions.
//! - [`watch`]: a watch channel that wakes receivers in a fixed order.

mod admin;
pub mod backup;
mod blobs;
mod calls;
mod catch_up;
mod config;
mod coordination;
mod devices;
mod disk_space;
mod entities;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod health;
mod integrity;
mod leader;
mod mailbox;
mod maintenance;
mod membership;
mod messages;
pub mod metrics;
mod node;
mod process;
pub mod quorum_recovery;
mod raft;
mod readiness;
mod relay;
mod replica_moves;
mod replicas;
mod routing;
mod rpc;
mod sessions;
mod shard;
mod splits;
#[cfg(test)]
mod tests;
mod ticks;
mod traces;
mod traffic;
pub mod watch;

pub use heliograph_cluster_state::{machine, model};
use heliograph_cluster_state::{metadata, placement};
pub use heliograph_transport::NodeId;

pub use config::{
    CheckpointConfig, Config, ConfigError, InitialMember, RaftConfig, ScrubConfig, Stores,
};
pub use integrity::inspect::{ReplicaDigest, applied_index, group_name, replica_digests};
pub use membership::leader_table::LeaderTable;
pub use metadata::{
    desired::Convergence,
    features::{Feature, SUPPORTED_FEATURES},
    group_placement::{Placement, Replica},
    member::{Member, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};
pub use node::{Node, StartError};
pub use process::{JoinRejection, NodeFailure};
pub use raft::{Leadership, ProposeError, RaftRole, ShardObserver};
pub use shard::{
    handle::{Fence, ShardBackend, ShardHandle, Urgency},
    local_shards::LocalShards,
};
pub use traces::Tracer;

/// Hooks for deterministic simulation tests.
pub mod simulation {
    /// Seeds the random number generator that Raft uses on this thread. Use it only in simulations
    /// on a single-threaded runtime.
    pub fn seed_raft(seed: u64) {
        crate::raft::seed_thread_rng(seed);
    }
}
