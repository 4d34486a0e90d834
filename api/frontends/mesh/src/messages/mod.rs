//! Messages between web users and radios.
//!
//! Each message is stored with the web user's account. The `nodes` module delivers the message to
//! the target radio, and reports each change of the delivery state to the account.

pub(crate) mod accepted_keys;
mod conversations;
pub(crate) mod deletion;
pub(crate) mod feed_routes;
pub(crate) mod inbox;
mod replies;
pub(crate) mod routes;
pub(crate) mod transactions;
mod views;

pub(crate) use views::message_status;
