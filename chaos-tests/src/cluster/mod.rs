//! Clusters of real node processes on the local machine.
//!
//! [`LocalCluster`] owns every process that it starts and kills them all when it is dropped. It
//! sends signals only through pidfds, so it can never hit an unrelated process that reused a
//! process id.

mod backup;
mod dev_manifest;
mod layout;
mod local;
mod maintenance;
mod membership;
mod metrics;
mod operator;
mod options;
mod ports;
mod process;
mod regions;
mod replicas;
mod rollback;
mod splits;
mod status;

pub use self::{
    dev_manifest::{ManifestNode, read as read_manifest},
    local::LocalCluster,
    metrics::metric_sum,
    options::{ClientProtocol, ClockMode, ClusterOptions, DiskMode, PeerNetwork},
    process::{ProcessHandle, ProcessUsage, process_usage},
    replicas::ReplicaDigest,
    status::StatusSummary,
};
pub use crate::{
    address::{node_ip, proxy_ip},
    binary::{heliograph_binary, run_directory},
};
pub(crate) use layout::{Discovery, run_checked};
pub(crate) use operator::CommandOutput;
pub(crate) use options::READY_TIMEOUT;
pub(crate) use status::admin_client;
