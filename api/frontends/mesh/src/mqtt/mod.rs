//! The MQTT server to which Meshtastic gateways connect, either directly or through a phone.
//!
//! A gateway logs in, publishes the packets that it receives from other radios, and gets the
//! packets that it must transmit. This server is not a broker: it never forwards a published
//! message to other clients.
//!
//! - `codec`: one packet representation for MQTT 3.1.1 and 5.
//! - `validation`: the checks of the MQTT standards that the codec library omits.
//! - `topics`: topic parsing and subscription filters.
//! - `link`: the traits that the application implements.
//! - `session`: the protocol state machine, without I/O.
//! - `connection`: the task that owns the socket.
//! - `session_registry`: allows one connection per gateway.
//! - `websocket`: MQTT over WebSocket.

mod codec;
#[cfg(test)]
mod conformance_tests;
mod connection;
#[cfg(test)]
mod connection_tests;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod link;
mod session;
mod session_registry;
#[cfg(test)]
mod session_tests;
mod topics;
mod validation;
pub(crate) mod websocket;

#[cfg(test)]
pub(crate) use connection::connect_in_memory;
pub(crate) use connection::serve;
pub(crate) use link::{
    Authenticator, Downlink, GatewayLink, GatewayPublish, Login, LoginError, Origin, PublishError,
};
pub(crate) use session_registry::SessionRegistry;
#[cfg(test)]
pub(crate) use topics::SubscriptionOptions;
pub(crate) use topics::TopicFilters;
