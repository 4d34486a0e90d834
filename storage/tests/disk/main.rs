//! The stores on files: contracts, models, kills, damage.

#![allow(clippy::unwrap_used, reason = "helpers of tests are tests")]

mod corruption;
mod log_contract;
mod log_crash;
mod log_model;
mod scratch;
mod state_kill;
mod support;
