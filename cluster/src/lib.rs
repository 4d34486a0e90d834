//! Sharded, replicated mailboxes.
//!
//! `cluster` knows what a relay is. Front doors see `heliograph_contracts`, nothing else: this crate keeps
//! its promises.
//!
//! - `machine`: pure state machines, functions of (rows, command); `meta`: the meta group's.
//! - `raft`: openraft over our log, rows and network.
//! - `placement`, `detector`, `formation`: which node holds what, who seems dead, how it began.
//! - `actors`: shard, checkpointer, pulse, mailbox, and the node that supervises them.
//! - `admin`: how operators are answered.
//! - `integrity`: detection of rolled-back disks and diverged replicas, and salvage.
//! - [`recovery`]: new quorums out of what is left, offline.
//! - `delivery`: router, subscriptions, live frames, key leases.

mod actors;
mod admin;
#[cfg(test)]
mod allocations_test;
pub mod backup;
mod blobs;
#[cfg(test)]
mod capacity_test;
mod config;
mod context;
mod delivery;
mod detector;
mod disk_mark;
mod disk_watchdog;
mod drain;
mod envelope;
mod fail_safe;
mod failure;
mod features;
mod fitness;
#[cfg(test)]
mod fixtures_test;
mod formation;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod groups;
mod health;
mod health_monitor;
mod holds;
mod inspect;
mod integrity;
mod key_retirement;
pub mod machine;
mod member;
mod meta;
pub mod metrics;
pub mod model;
mod neighbours;
mod node;
mod node_handler;
mod node_wire;
mod peer_client;
mod placement;
mod raft;
mod readiness;
mod reconcile;
pub mod recovery;
mod registry;
mod replica;
mod residence;
mod shape;
mod shard_handle;
mod terms;
mod topology;
mod traces;
pub mod watch;

pub use heliograph_transport::NodeId;

pub use config::{
    CheckpointConfig, Config, ConfigError, InitialMember, RaftConfig, ScrubConfig, Stores,
};
pub use failure::{JoinRejection, NodeFailure};
pub use features::{Feature, SUPPORTED_FEATURES};
pub use inspect::{ReplicaDigest, applied_index, group_name, replica_digests};
pub use member::{Member, MemberState};
pub use node::{Node, StartError};
pub use replica::{Placement, Replica};
pub use shape::RuntimeSettings;
pub use shard_handle::{
    Fence, Leadership, ProposeError, Role, ShardBackend, ShardHandle, ShardObserver, ShardUsage,
};
pub use terms::ClientLimits;
pub use topology::{ClusterSettings, LeaderTable, LocalShards, Topology};
pub use traces::Tracer;

/// What deterministic simulations need beyond a node's public face.
pub mod simulation {
    /// Makes all randomness that Raft draws on this thread follow from `seed`. Only for
    /// simulations on a single-threaded runtime.
    pub fn seed_raft(seed: u64) {
        crate::raft::seed_thread_rng(seed);
    }
}
