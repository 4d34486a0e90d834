//! Gateways (radios connected to the Internet), their transmit queues and the radios that they
//! hear.

pub(crate) mod airtime;
pub(crate) mod routes;
pub(crate) mod rules;

pub(crate) use crate::{
    gateway_link::login_limiter::LoginLimiter,
    model::gateway::{TransmitJob, gateway_entity},
};
pub(crate) use rules::{GatewayHandler, GatewayListHandler, GatewayMessage};
