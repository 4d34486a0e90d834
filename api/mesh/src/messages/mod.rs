//! Messages between web users and radios.
//!
//! A message is a row of its account. The target radio's entity (see `nodes`) manages the delivery
//! and reports state changes to the account.

mod conversations;
pub(crate) mod deletion;
mod feed_routes;
mod json;
mod routes;
pub(crate) mod send_and_receive;

pub(crate) use feed_routes::FeedService;
pub(crate) use json::message_metadata_json;
pub(crate) use routes::MessageService;
