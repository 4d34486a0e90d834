//! Gateways (radios connected to the Internet), their transmit queues and the radios that they
//! hear.

mod airtime;
mod downlink;
mod link;
mod login_limiter;
mod routes;
pub(crate) mod rows;
pub(crate) mod rules;
mod uplink;

pub(crate) use login_limiter::LoginLimiter;
pub(crate) use rows::{TransmitJob, gateway_entity};
pub(crate) use rules::{GatewayHandler, GatewayListHandler, GatewayMessage};
