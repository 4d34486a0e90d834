//! Endpoints for device settings and administration.
//!
//! Devices manage their contacts, links and push subscriptions. Operators list, ban and import
//! devices.

mod admin;
pub(crate) mod contacts;
mod import;
pub(crate) mod links;
pub(crate) mod push;
