//! TODO: describe this module.

mod connection;
mod downlink;
pub(crate) mod login_limiter;
mod uplink;
