//! Fault scenarios that run against clusters of real processes.
//!
//! All scenarios share one test binary to save compile and link time.

mod bad_input;
mod checker_sensitivity;
mod clock_jumps;
mod corruption;
mod disk_failure;
mod disk_full;
mod disk_rollback;
mod disk_stall;
mod durability;
mod external;
mod kill;
mod load_generator;
mod log_truncation;
mod mesh;
mod message_cost;
mod messaging;
mod mosaic_subscribers;
mod new_addresses;
mod population;
mod resource_exhaustion;
mod rolling_restart;
mod shared_config;
#[path = "../support/mod.rs"]
mod support;
mod upload_cost;
