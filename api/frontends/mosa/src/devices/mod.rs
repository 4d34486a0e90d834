//! Endpoints with which a device manages its API keys, contacts, links and push subscription.

pub(crate) mod api_keys;
pub(crate) mod contacts;
pub(crate) mod links;
pub(crate) mod push;
