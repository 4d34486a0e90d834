//! A local shard replica: its handle, the batching of commands into Raft entries, and shard time.

pub(crate) mod actor;
mod batch_policy;
pub(crate) mod handle;
pub(crate) mod inbox;
pub(crate) mod leader_table;
pub(crate) mod local_shards;
pub(crate) mod time;
