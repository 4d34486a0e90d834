//! Checkers for availability: downtime, request completion, latency, stable leadership and the
//! accuracy of the health status.

pub mod completion;
pub mod fairness;
pub mod health;
pub mod latency;
pub mod leadership;
pub mod liveness;
pub mod rejections;
pub mod stalls;
