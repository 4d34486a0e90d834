//! RPC transport between the nodes of a cluster.
//!
//! This crate carries opaque payloads between nodes over ordered lanes. The [`Network`] trait has a
//! QUIC implementation and a simulated one. Both pass the same contract tests.

#[cfg(test)]
mod allocation_tests;
mod backoff;
mod close_code;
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
