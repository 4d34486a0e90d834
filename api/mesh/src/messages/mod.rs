//! Messages between web users and radios.
//!
//! A message is a row of its account. The target radio's entity (see `nodes`) manages the delivery
//! and reports state changes to the account.

mod conversations;
pub(crate) mod deletion;
mod feed_routes;
pub(crate) mod routes;
pub(crate) mod rules;

pub(crate) use rules::{AccountHandler, AccountMessage};
