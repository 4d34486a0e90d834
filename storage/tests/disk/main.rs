//! Storage integration tests on real files: contracts, model checks, process kills and corruption.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod corruption;
mod log_contract;
mod log_crash;
mod log_model;
mod scratch;
mod state_kill;
mod support;
#[path = "../../src/test_rng.rs"]
mod test_rng;
