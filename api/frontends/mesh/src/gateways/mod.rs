//! Management of gateways, which are radios that are connected to the Internet. For each gateway,
//! this module tracks the messages to transmit and the radios in range.

pub(crate) mod admission;
pub(crate) mod airtime;
mod announcements;
pub(crate) mod diagnosis;
pub(crate) mod former_id;
pub(crate) mod link_reports;
pub(crate) mod node_info_limit;
mod priorities;
pub(crate) mod routes;
pub(crate) mod transactions;

pub(crate) use routes::GatewayService;
pub(crate) use transactions::{GATEWAY_HANDLER, GATEWAY_LIST_HANDLER};
