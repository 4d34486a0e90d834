//! TODO: describe this module.

mod logging;
mod metrics;
pub(crate) mod traces;
