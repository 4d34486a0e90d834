//! Limits on bandwidth, connections, CPU, memory, request rates and the pace of new connections.

pub(crate) mod bandwidth;
pub(crate) mod connections;
pub(crate) mod cpu;
pub(crate) mod memory;
pub(crate) mod pacer;
pub(crate) mod rate;
