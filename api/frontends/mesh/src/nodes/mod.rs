//! Mesh nodes: radios with their pending deliveries, and the node numbers reserved by web users.

pub(crate) mod acknowledged_text;
pub(crate) mod attribution;
pub(crate) mod challenges;
pub(crate) mod confirmed_links;
pub(crate) mod directory;
pub(crate) mod disclosure;
mod gateway_selection;
pub(crate) mod held_messages;
pub(crate) mod key_changes;
pub(crate) mod key_routes;
pub(crate) mod links;
pub(crate) mod notices;
mod opt_out;
pub(crate) mod radio_delivery;
pub(crate) mod radio_keys;
pub(crate) mod renumbering;
pub(crate) mod reply_target;
pub(crate) mod routes;
pub(crate) mod text_routing;
mod used_keys;

#[cfg(test)]
pub(crate) use opt_out::apply_command;
pub(crate) use radio_delivery::NODE_HANDLER;
