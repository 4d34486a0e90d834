//! Mesh nodes: radios with their pending deliveries, and the node numbers reserved by web users.

mod gateway_selection;
mod opt_out;
mod reply_target;
mod routes;
pub(crate) mod rules;

pub(crate) use crate::model::node::{DeliveryRequest, ReplyTarget, SenderInfo, node_entity};
pub(crate) use opt_out::apply_command;
pub(crate) use reply_target::find_reply_target;
pub(crate) use routes::parse_node_id;
pub(crate) use rules::{NodeHandler, NodeMessage};
