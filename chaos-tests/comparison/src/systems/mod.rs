//! TODO: describe this module.

pub(crate) mod heliograph;
pub(crate) mod nats;
pub(crate) mod rabbitmq;
