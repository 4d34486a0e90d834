//! TODO: describe this module.

pub(crate) mod actor;
mod batch_policy;
pub(crate) mod handle;
pub(crate) mod inbox;
pub(crate) mod time;
