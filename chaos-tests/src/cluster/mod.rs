//! Clusters of real processes on this machine.
//!
//! [`LocalCluster`] owns everything it starts: whatever way it is dropped, its processes are gone
//! afterwards. It signals only processes that it holds a pidfd of, so that a reused process id is
//! never hit.

mod address;
mod backup;
mod binary;
mod exposition;
mod layout;
mod local;
mod manifest;
mod membership;
mod options;
pub mod pods;
mod ports;
mod process;
mod replicas;
mod rollback;
mod standing;
mod upkeep;

pub use self::{
    address::{address_of, proxy_of},
    binary::{heliograph_binary, run_directory},
    exposition::metric_sum,
    local::LocalCluster,
    manifest::{NodeInfo, read as read_manifest},
    options::{ClientPort, Clocks, Disks, Options, Wiring},
    process::{Grip, Usage, usage_of},
    replicas::Replica,
    standing::Standing,
};
pub(crate) use layout::{LIMITS, carry_out};
pub(crate) use options::READY_WITHIN;
pub(crate) use standing::operator;
