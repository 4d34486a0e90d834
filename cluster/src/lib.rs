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
//!     MemoryStateDisk, MemoryStore, SnapshotStore,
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
//!     snapshots: Arc::new(SnapshotStore::open_memory(&MemorySnapshotDisk::new())?),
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
//! The other modules form layers. From the top, they are `node`, `control`, `recovery`, `messaging`
//! and `replication`. Each layer imports only the layers below it, and the base that all of them
//! share: `component`, `config`, `health`, `process`, `rpc`, `runtime` and `telemetry`.

#[macro_use]
mod component;
mod config;
mod control;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod health;
mod messaging;
mod node;
mod process;
mod recovery;
mod replication;
mod rpc;
mod runtime;
mod telemetry;
#[cfg(test)]
mod tests;

pub use control::coordination::shared_config::ConfigDifferences;
pub use heliograph_cluster_state::{machine, model};
use heliograph_cluster_state::{metadata, placement};
pub use heliograph_transport::NodeId;

pub use config::{
    CheckpointConfig, Config, ConfigError, InitialMember, RaftConfig, ScrubConfig, Stores,
};
pub use metadata::{
    desired::Convergence,
    features::{Feature, SUPPORTED_FEATURES},
    group_placement::{Placement, Replica},
    member::{ClusterMember, MemberState},
    settings::ClusterSettings,
    topology::Topology,
};
pub use node::{Node, StartError};
pub use process::{JoinRejection, NodeFailure};
pub use recovery::{
    backup,
    integrity::inspect::{ReplicaDigest, applied_index, group_name, replica_digests},
    quorum_recovery,
};
pub use replication::{
    membership::leader_table::LeaderTable,
    raft::{Leadership, ProposeError, RaftRole, ShardObserver},
    shard::{
        handle::{Fence, ShardBackend, ShardHandle, Urgency},
        local_shards::LocalShards,
    },
};
pub use runtime::watch;
pub use telemetry::{metrics, traces::Tracer};

/// Hooks for deterministic simulation tests.
pub mod simulation {
    /// Seeds the random number generator that Raft uses on this thread. Use it only in simulations
    /// on a single-threaded runtime.
    pub fn seed_raft(seed: u64) {
        crate::replication::raft::seed_thread_rng(seed);
    }
}
