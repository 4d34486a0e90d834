//! TODO: describe this module.

pub(crate) mod device_key;
pub(crate) mod encryption;
