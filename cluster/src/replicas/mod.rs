//! TODO: describe this module.

pub(crate) mod request;
