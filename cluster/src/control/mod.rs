//! The layer that changes the cluster.
//!
//! [`coordination`] lets nodes join and keeps every Raft group led. [`admin`] serves the requests
//! of operators. [`replica_moves`] and [`splits`] change where the data is stored, and
//! [`maintenance`] checkpoints, scrubs and re-encrypts the local replicas.

pub(crate) mod admin;
pub(crate) mod coordination;
pub(crate) mod maintenance;
pub(crate) mod replica_moves;
pub(crate) mod splits;
