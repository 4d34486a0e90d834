//! Runs a fault profile against a cluster and returns the verdict.
//!
//! * [`profile`] defines the TOML format for faults, workload and limits.
//! * `schedule` chooses the order and targets of faults from the seed.
//! * `mistakes` chooses an operator's mistakes in the recovery guides from the seed.
//! * `observer` records leadership, health, resource usage and logged errors.
//! * `sampler` measures each node over time, and `soak` runs a long test in rounds.
//! * `starvation` detects that the machine is too busy for the test.
//! * `runner` combines the cluster, workload, nemesis and checkers.

mod mistakes;
mod observer;
pub mod profile;
mod runner;
mod sampler;
mod schedule;
mod soak;
mod starvation;

pub use self::{
    profile::Profile,
    runner::{ProgressListener, RunConfig, RunResult, StopCondition, StopRequests, run},
};
