//! Sharded, Raft-replicated mailboxes and entities.
//!
//! This crate implements the traits of `heliograph_cluster_api`, which is all that frontends depend
//! on. Start with [`Node`] and [`Config`].
//!
//! - `node`: startup, supervision, readiness and draining of one node.
//! - `metadata`: state machine of the metadata group (members, placement and settings).
//! - `membership`: bootstrap, failure detection, elections and Raft membership changes.
//! - `placement`: the planner that assigns replicas to nodes.
//! - `raft`: openraft on top of our log, state store and network.
//! - `rpc`: dispatch of requests between nodes.
//! - `shard`: batching of commands into Raft proposals.
//! - [`machine`]: the deterministic state machine of a shard.
//! - [`model`]: keys and other basic types.
//! - `relay` and `mailbox`: routing, sessions and message delivery.
//! - `entities`: entity transactions, outboxes and watches.
//! - `blobs`: replication of large data outside the Raft log.
//! - `maintenance`: checkpoints, scrubbing and storage key rotation.
//! - `integrity`: detection of rolled-back disks and diverged replicas, and salvage.
//! - `admin`: handlers for operator requests.
//! - [`backup`]: backup and restore.
//! - [`quorum_recovery`]: offline recovery after a group has lost its quorum.
//! - [`metrics`]: metric names and descriptions.

mod admin;
pub mod backup;
mod blobs;
mod config;
mod entities;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod integrity;
mod mailbox;
mod maintenance;
mod membership;
mod metadata;
pub mod metrics;
mod node;
mod placement;
pub mod quorum_recovery;
mod raft;
mod relay;
mod rpc;
mod shard;
#[cfg(test)]
mod tests;
pub mod watch;

pub use heliograph_cluster_state::{machine, model};
pub use heliograph_transport::NodeId;

pub use config::{
    CheckpointConfig, Config, ConfigError, InitialMember, RaftConfig, ScrubConfig, Stores,
};
pub use integrity::inspect::{ReplicaDigest, applied_index, group_name, replica_digests};
pub use metadata::{
    client_limits::ClientLimits,
    features::{Feature, SUPPORTED_FEATURES},
    group_placement::{Placement, Replica},
    member::{Member, MemberState},
    runtime_settings::RuntimeSettings,
    topology::{ClusterSettings, LeaderTable, LocalShards, Topology},
};
pub use node::{
    Node, StartError,
    failure::{JoinRejection, NodeFailure},
    traces::Tracer,
};
pub use shard::handle::{
    Fence, Leadership, ProposeError, Role, ShardBackend, ShardHandle, ShardObserver, ShardUsage,
};

/// Hooks for deterministic simulation tests.
pub mod simulation {
    /// Seeds the random number generator that Raft uses on this thread. Use it only in simulations
    /// on a single-threaded runtime.
    pub fn seed_raft(seed: u64) {
        crate::raft::seed_thread_rng(seed);
    }
}
