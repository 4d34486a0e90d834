//! Calls between the nodes of a cluster.
//!
//! `transport` knows nodes, lanes and bytes. It does not know what the bytes mean.
//! [`Network`] is the contract; it has a QUIC implementation and a simulated one, and both pass
//! the same contract suite.

#[cfg(test)]
mod allocation_tests;
mod backoff;
#[cfg(test)]
mod fixture_tests;
mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
pub mod identity;
pub mod metrics;
mod network;
mod protocol;
pub mod quic;
pub mod sim;
mod tripwire;

pub use identity::{Identity, IdentityError};
pub use network::{
    BoxFuture, CallError, Handler, Lane, MAX_FRAME_BYTES, Network, NodeId, NotifyError, PeerEvent,
    SHARED_LANES,
};
pub use protocol::{Capabilities, MAX_PROTOCOL, MIN_PROTOCOL, PeerInfo, ProtocolRange};
pub use quic::{BindError, QuicConfig, QuicLimits, QuicNetwork};
pub use sim::{SimConfig, SimFabric, SimNetwork};
