//! TODO: describe this module.

pub(crate) mod handler;
pub(crate) mod node_wire;
pub(crate) mod peer_client;
pub(crate) mod service_tag;
