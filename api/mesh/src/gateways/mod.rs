//! Radios that are on the Internet: what they are to transmit, and whom they hear.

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
