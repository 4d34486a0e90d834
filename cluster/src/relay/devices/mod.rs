//! Device operations: registration, API keys, contacts, links between devices, recovery codes and
//! administration.

mod admin;
pub(crate) mod api_keys;
mod auth;
pub(crate) mod contacts;
mod multi_device;
mod recovery_codes;
