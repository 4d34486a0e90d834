//! Gateways, which are radios connected to the Internet. Covers the messages that each gateway has
//! to transmit and the radios in its range.

pub(crate) mod airtime;
mod routes;
pub(crate) mod rules;

pub(crate) use routes::GatewayService;
pub(crate) use rules::{GatewayHandler, GatewayListHandler};
