//! TODO: describe this module.

pub(crate) mod base64;
pub(crate) mod fields;
pub(crate) mod headers;
pub(crate) mod message;
