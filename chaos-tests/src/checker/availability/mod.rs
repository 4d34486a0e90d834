//! TODO: describe this module.

pub mod completion;
pub(crate) mod downtime;
pub mod health;
pub mod latency;
pub mod liveness;
