//! Gateways, which are radios connected to the Internet. Covers the messages that each gateway has
//! to transmit and the radios in its range.

pub(crate) mod airtime;
pub(crate) mod jobs_and_neighbors;
mod routes;

pub(crate) use jobs_and_neighbors::{GatewayHandler, GatewayListHandler};
pub(crate) use routes::GatewayService;
