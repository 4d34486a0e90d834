//! Helpers for asynchronous code.
//!
//! Use them instead of their counterparts in Tokio and ractor, which would make simulations
//! unrepeatable or flood an actor after a pause.

mod blocking;
mod ticks;
pub mod watch;

pub(crate) use self::{
    blocking::{spawn_blocking, spawn_blocking_timed, write_durably},
    ticks::send_ticks,
};
