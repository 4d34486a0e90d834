//! TODO: describe this module.

mod admin;
pub(crate) mod api_keys;
mod auth;
pub(crate) mod contacts;
mod multi_device;
mod recovery_codes;
