//! TODO: describe this module.

pub(crate) mod bandwidth;
pub(crate) mod connections;
pub(crate) mod cpu;
pub(crate) mod memory;
pub(crate) mod rate;
