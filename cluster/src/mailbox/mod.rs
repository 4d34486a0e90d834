//! TODO: describe this module.

pub(crate) mod actor;
pub(crate) mod handle;
pub(crate) mod passivation;
pub(crate) mod registry;
