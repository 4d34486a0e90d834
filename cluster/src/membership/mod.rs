//! Cluster membership: bootstrap, heartbeats, failure detection, elections and replica moves.
//!
//! The controller on the metadata leader decides where replicas should be. The reconciler on each
//! group's leader then changes the Raft membership to match.

pub(crate) mod failure_detector;
pub(crate) mod leader_table;
pub(crate) mod peer_table;
