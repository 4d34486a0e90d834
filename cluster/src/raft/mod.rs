//! openraft over our log, rows and network.

mod acquaintance;
#[cfg(test)]
pub(crate) mod allocations_test;
mod applied;
mod backlog;
mod bare_commits;
mod confirmed;
mod core;
#[cfg(test)]
mod core_test;
mod gate;
mod group;
mod history;
mod log_adapter;
mod network_adapter;
pub(crate) mod offload;
mod rpc;
mod runtime;
mod runtime_watch;
#[cfg(test)]
pub(crate) mod samples_test;
mod soundness;
mod state_adapter;
#[cfg(test)]
mod suite_test;
mod trail;
mod types;

pub(crate) use self::{
    applied::AppliedState,
    backlog::WriteStall,
    confirmed::RevertedReplicas,
    core::{GroupKind, Proposer, ReplicaState},
    gate::{ReplicaGate, RollbackGate, supports_progress_counters},
    group::{BlobPauseGuard, RaftGroup},
    history::AppliedHistory,
    log_adapter::{GroupLog, log_id, position, write_durably},
    network_adapter::GroupNetworkFactory,
    offload::spawn_blocking,
    rpc::{RpcKind, decode_header, peek_vote},
    runtime::{HEARTBEAT_LEAD_TIME, MIN_HEARTBEAT_INTERVAL, seed_thread_rng},
    soundness::ReplicaIntegrity,
    types::{
        EntryData, EntryResponse, Payload, forced_membership, incarnation_of, node_of, raft_id,
    },
};
#[cfg(any(test, fuzzing))]
pub(crate) use self::{log_adapter::fuzz as fuzz_payload, rpc::fuzz as fuzz_rpc};
