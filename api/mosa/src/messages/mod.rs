//! TODO: describe this module.

pub(crate) mod cursor;
pub(crate) mod metadata;
pub(crate) mod routes;
