//! Gateways (radios connected to the Internet), their transmit queues and the radios that they
//! hear.

pub(crate) mod airtime;
mod routes;
pub(crate) mod rules;

pub(crate) use routes::GatewayService;
pub(crate) use rules::{GatewayHandler, GatewayListHandler};
