//! Sharded, replicated mailboxes.
//!
//! `cluster` knows what a relay is. Front doors see `heliograph_cluster_api`, nothing else: this crate keeps
//! its promises.
//!
//! - `machine`: pure state machines, functions of (rows, command); `meta`: the meta group's.
//! - `raft`: openraft over our log, rows and network.
//! - `placement`, `detector`, `formation`: which node holds what, who seems dead, how it began.
//! - `actors`: shard, checkpointer, pulse, mailbox, and the node that supervises them.
//! - `admin`: how operators are answered.
//! - `integrity`: detection of rolled-back disks and diverged replicas, and salvage.
//! - [`quorum_recovery`]: new quorums out of what is left, offline.
//! - `delivery`: router, subscriptions, live frames, key leases.

mod admin;
pub mod backup;
mod blobs;
mod config;
mod entities;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod integrity;
pub mod machine;
mod mailbox;
mod maintenance;
mod membership;
mod metadata;
pub mod metrics;
pub mod model;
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

/// What deterministic simulations need beyond a node's public face.
pub mod simulation {
    /// Makes all randomness that Raft draws on this thread follow from `seed`. Only for
    /// simulations on a single-threaded runtime.
    pub fn seed_raft(seed: u64) {
        crate::raft::seed_thread_rng(seed);
    }
}
