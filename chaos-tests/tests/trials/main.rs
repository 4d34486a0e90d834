//! Clusters of real processes, each under one kind of trouble. One program, since each program is
//! compiled and linked for itself.

mod bad_input;
mod clocks;
mod conversation;
mod damage;
mod detects;
mod durability;
mod exhaustion;
mod fail_safe;
mod kill;
mod load;
mod log_end;
mod low_space;
mod mesh;
mod rollback;
mod rolling;
mod stall;
mod subscribers;
#[path = "../support/mod.rs"]
mod support;
