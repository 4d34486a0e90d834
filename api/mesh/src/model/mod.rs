//! TODO: describe this module.

pub(crate) mod account;
pub(crate) mod gateway;
pub(crate) mod message;
pub(crate) mod node;
pub(crate) mod node_set;
