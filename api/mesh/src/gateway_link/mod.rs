//! The link between a gateway's MQTT session and the cluster.
//!
//! - `login`: authenticates the gateway, subject to `login_limiter`.
//! - `connection`: holds the state of a connected gateway.
//! - `uplink`: applies the packets that the gateway receives.
//! - `downlink`: schedules the packets that the gateway transmits.

mod connection;
mod downlink;
mod login;
mod login_limiter;
mod uplink;

pub(crate) use login::GatewayAuthenticator;
