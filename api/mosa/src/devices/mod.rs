//! Endpoints for device settings and administration.
//!
//! Devices manage their contacts, links and push subscriptions. Operators list, ban and import
//! devices.

pub(crate) mod contacts;
pub(crate) mod links;
pub(crate) mod push;
