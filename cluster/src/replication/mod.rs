//! The layer that keeps the same data on several nodes.
//!
//! [`raft`] runs one Raft group, and [`shard`] batches commands into its entries. [`blobs`] copies
//! large data outside the log, and [`catch_up`] paces the transfers to replicas that are behind.
//! [`replicas`] holds this node's replicas, and [`membership`] holds its view of the other nodes.
//! [`readiness`] uses both to decide whether the node is ready.

pub(crate) mod blobs;
pub(crate) mod catch_up;
pub(crate) mod membership;
pub(crate) mod raft;
pub(crate) mod readiness;
pub(crate) mod replicas;
pub(crate) mod shard;
