//! Limits on bandwidth, connections, CPU, memory and request rates.

pub(crate) mod bandwidth;
pub(crate) mod connections;
pub(crate) mod cpu;
pub(crate) mod memory;
pub(crate) mod rate;
