//! The individual benchmarks of the `load` program, one per module.

pub mod backlog;
pub mod calls;
pub mod closed_loop;
pub mod cold_start;
pub mod cpu_stalls;
pub mod entities;
pub mod failover;
pub mod file_transfer;
pub mod fsync;
pub mod groups;
pub mod growth;
pub mod idle_cpu;
pub mod idle_memory;
pub mod idle_overhead;
pub mod mosaic_records;
pub mod open_loop;
pub mod phones;
pub mod population;
pub mod rate_sweep;
pub mod reconnect_storm;
pub mod regions;
pub mod stored_messages;
