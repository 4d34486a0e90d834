//! Moves replicas between nodes.
//!
//! The controller on the metadata leader decides where replicas should be. The reconciler on each
//! group's leader then changes the Raft membership to match.

pub(crate) mod controller;
mod desired_state;
mod membership_steps;
pub(crate) mod reconciler;
