//! Connects openraft to Heliograph's log store, state store and transport.

mod append_pipeline;
mod append_tracer;
mod applied;
mod commit_piggyback;
mod disk_reads;
mod follower_progress;
mod group;
mod history;
mod leader_lease;
mod leadership;
mod log_hold;
mod log_reversion;
mod log_store;
mod network;
mod read_index;
mod replica_integrity;
mod replica_lag;
mod replica_state;
#[cfg(test)]
mod replica_state_tests;
mod rollback_gate;
mod rpc;
mod runtime;
#[cfg(test)]
pub(crate) mod samples_tests;
mod scrub_request;
mod snapshot_receiver;
mod snapshot_sender;
mod spare_follower;
mod split_entry;
mod state_machine;
#[cfg(test)]
mod storage_suite_tests;
mod types;
mod write_stall;

pub use self::leadership::{Leadership, ProposeError, RaftRole, ShardObserver};
pub(crate) use self::{
    applied::AppliedState,
    disk_reads::{prefetch, run_disk_reads},
    group::{BlobPauseGuard, RaftGroup},
    history::AppliedHistory,
    log_reversion::RevertedReplicas,
    log_store::{GroupLog, log_id, position},
    network::GroupNetworkFactory,
    replica_integrity::ReplicaIntegrity,
    replica_state::{GroupKind, Proposer, ReplicaState},
    rollback_gate::{ReplicaGate, RollbackGate},
    rpc::{RpcKind, decode_header, peek_vote},
    runtime::seed_thread_rng,
    snapshot_sender::SnapshotTransfers,
    split_entry::{SplitHook, decode_split, encode_split},
    types::{
        EntryData, EntryResponse, Payload, forced_membership, incarnation_of, node_of, raft_id,
    },
    write_stall::WriteStall,
};
#[cfg(any(test, fuzzing))]
pub(crate) use self::{log_store::fuzz as fuzz_payload, rpc::fuzz as fuzz_rpc};
