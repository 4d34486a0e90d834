//! Adapters that start and drive each benchmarked system.

pub(crate) mod heliograph;
pub(crate) mod nats;
pub(crate) mod rabbitmq;
