//! TODO: describe this module.

pub(crate) mod page;
pub(crate) mod reader;
pub(crate) mod writer;
