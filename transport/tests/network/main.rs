//! What a network promises, on QUIC and simulated.

#![allow(missing_docs, clippy::unwrap_used, reason = "helpers of tests are tests")]

mod contract;
mod protocol_violations;
mod quic;
mod sim;
mod support;
mod tripwire;
