//! End-to-end tests of logs, metrics and traces.

mod logging;
mod metrics;
pub(crate) mod traces;
