//! Checkers for availability: downtime, request completion, latency and the accuracy of the health
//! status.

pub mod completion;
pub mod fairness;
pub mod health;
pub mod latency;
pub mod liveness;
pub mod rejections;
pub mod stalls;
