//! TODO: describe this module.

pub(crate) mod calendar;
pub(crate) mod clock;
