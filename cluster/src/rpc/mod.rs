//! Node-to-node RPC: service tags, the relay client, and the join and heartbeat messages.

pub(crate) mod join_wire;
pub(crate) mod node_wire;
pub(crate) mod peer_client;
pub(crate) mod service_tag;
