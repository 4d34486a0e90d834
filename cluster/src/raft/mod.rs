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
    applied::Applied,
    backlog::Backlog,
    confirmed::Reverted,
    core::{GroupCore, GroupKind, Proposer},
    gate::{Gate, ReplicaGate, compares_counters},
    group::{BlobPause, RaftGroup},
    history::History,
    log_adapter::{GroupLog, durably, log_id, position},
    network_adapter::GroupNetworkFactory,
    offload::offload,
    rpc::{RpcKind, decode_head, peek_vote},
    runtime::{HEARTBEAT_EARLY, HEARTBEAT_MIN, seed_this_thread},
    soundness::Soundness,
    types::{EntryAnswer, EntryData, Payload, forced_membership, incarnation_of, node_of, raft_id},
};
#[cfg(any(test, fuzzing))]
pub(crate) use self::{log_adapter::fuzz as fuzz_payload, rpc::fuzz as fuzz_rpc};
