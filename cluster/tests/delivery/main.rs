//! Message delivery tests on three simulated nodes, with a single-threaded runtime, paused time,
//! and a simulated network and disks.
#![allow(clippy::unwrap_used, reason = "test helpers report failure by panicking")]

mod allocations;
mod blobs;
mod contract;
mod cpu_cost;
mod device_admin;
mod disk_space;
mod drain;
mod entities;
mod failover;
mod lagging_follower;
mod long_poll_overload;
mod messaging;
mod network_quota;
mod ordering;
mod phone_week;
mod pipelining;
mod pushes;
mod receipts;
mod recovery_codes;
mod rejections;
mod restart;
mod retention;
mod rolling_restart;
mod second_leader;
mod secrets;
#[path = "../sim/seeds.rs"]
mod seeds;
mod senders;
#[path = "../sim/sim_node.rs"]
mod sim_node;
mod sleeping_phones;
mod snapshots;
mod split_data;
mod splits;
mod support;
mod traces;
mod traffic;
mod transfers;

/// Runs `scenario` in a new runtime with paused time. All randomness is derived from `seed`.
fn simulate<F: Future<Output = ()>>(seed: u64, scenario: impl FnOnce(u64) -> F) {
    sim_node::runtime(seed).block_on(scenario(seed));
}
