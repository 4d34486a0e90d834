//! End-to-end tests of logs, metrics and traces.

mod logging;
#[cfg(all(feature = "mesh", feature = "mosaic"))]
mod metrics;
mod outbound;
pub(crate) mod traces;
