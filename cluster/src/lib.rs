//! Sharded, Raft-replicated mailboxes and entities.
//!
//! This crate implements the traits of `heliograph_cluster_api`, which is all that frontends depend
//! on. Start with [`Node`] and [`Config`].
//!
//! The deterministic code is in `heliograph_cluster_state`: the shard and metadata state machines
//! and the placement planner. Its [`machine`] and [`model`] modules are re-exported here.
//!
//! - `node`: startup, supervision, readiness and draining of one node.
//! - `membership`: bootstrap, failure detection, elections and Raft membership changes.
//! - `raft`: openraft on top of our log, state store and network.
//! - `rpc`: dispatch of requests between nodes.
//! - `shard`: batching of commands into Raft proposals.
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
mod coordination;
mod entities;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod health;
mod integrity;
mod mailbox;
mod maintenance;
mod membership;
pub mod metrics;
mod node;
mod process;
pub mod quorum_recovery;
mod raft;
mod readiness;
mod relay;
mod replica_moves;
mod replicas;
mod rpc;
mod shard;
#[cfg(test)]
mod tests;
mod traces;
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
    features::{Feature, SUPPORTED_FEATURES},
    group_placement::{Placement, Replica},
    member::{Member, MemberState},
    settings::{ClientLimits, ClusterSettings, RuntimeSettings},
    topology::Topology,
};
pub use node::{Node, StartError};
pub use process::{JoinRejection, NodeFailure};
pub use raft::{Leadership, ProposeError, Role, ShardObserver, ShardUsage};
pub use shard::{
    handle::{Fence, ShardBackend, ShardHandle},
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
