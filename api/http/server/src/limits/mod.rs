//! Limits on bandwidth, connections, CPU, memory, request rates and the pace of logins.

pub(crate) mod bandwidth;
pub(crate) mod connections;
pub mod cpu;
pub(crate) mod gcra;
pub(crate) mod memory;
pub(crate) mod pacer;
pub(crate) mod rate;
mod table;
