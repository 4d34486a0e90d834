//! Limits on bandwidth, connections, CPU, memory, request rates and the pace of new connections.

pub(crate) mod bandwidth;
pub(crate) mod connections;
pub mod cpu;
pub(crate) mod memory;
pub(crate) mod pacer;
pub(crate) mod rate;
mod table;
