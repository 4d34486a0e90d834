//! TODO: describe this module.

mod admin;
pub(crate) mod contacts;
mod import;
pub(crate) mod links;
pub(crate) mod push;
