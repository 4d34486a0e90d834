//! Nodes of the mesh: radios, with what waits for them, and the numbers of web users, which nobody else may have.

mod obey;
mod partner;
mod route;
mod routes;
pub(crate) mod rows;
pub(crate) mod rules;

pub(crate) use obey::apply_command;
pub(crate) use partner::find_reply_target;
pub(crate) use routes::parse_node_id;
pub(crate) use rows::{DeliveryRequest, ReplyTarget, SenderInfo, node_entity};
pub(crate) use rules::{NodeHandler, NodeMessage};
