//! Local shard replicas: their handles, the batching of commands into Raft entries, and shard time.

pub(crate) mod actor;
pub(crate) mod backup_barrier;
mod batch_policy;
pub(crate) mod handle;
mod in_flight;
pub(crate) mod inbox;
pub(crate) mod local_shards;
pub(crate) mod rounds;
pub(crate) mod time;
