//! Test helpers: a simulated cluster, simulated devices, and network and disk faults.

pub(crate) mod bulk_faults;
pub(crate) mod cluster;
pub(crate) mod device;
mod slow_log;
mod splits;
pub(crate) mod wake_ups;
