//! Requests and responses of the relay's HTTP API for Meshtastic, shared by the server and clients.
//!
//! The doc comments become the descriptions in the OpenAPI document. Requests carry node ids and
//! keys as strings, so that the server can name the invalid field in its response. Types that hold
//! secrets or message content do not implement `Debug`, to keep them out of logs.

mod accounts;
mod admin;
mod billing;
mod channels;
mod gateway_health;
mod keys;
mod messages;
mod weather;
mod webhooks;

use std::fmt;

use serde::Serialize as _;

pub use self::{
    accounts::*, admin::*, billing::*, channels::*, gateway_health::*, keys::*, messages::*,
    weather::*, webhooks::*,
};

/// Implements `Display` for an enum, with the name that each variant has in JSON.
macro_rules! display_json_name {
    ($($name:ident),+) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        }
    )+};
}
display_json_name!(Evidence, FailureReason, GatewayDiagnosis, MessageState, OrderStatus);
