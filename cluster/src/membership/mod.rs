//! Cluster membership: bootstrap, heartbeats, failure detection, elections and replica moves.
//!
//! The controller on the metadata leader decides where replicas should be. The reconciler on each
//! group's leader then changes the Raft membership to match.

pub(crate) mod bootstrap;
pub(crate) mod controller;
pub(crate) mod controller_handle;
pub(crate) mod election;
pub(crate) mod failure_detector;
pub(crate) mod heartbeat;
pub(crate) mod heartbeat_actor;
pub(crate) mod metadata_client;
pub(crate) mod peer_table;
mod reconcile;
pub(crate) mod reconciler;
