//! Messages between web users and radios. A message is a row of its account; the node that it is for has its way
//! over the air ([`crate::nodes`]), and tells the account what becomes of it.

mod conversations;
pub(crate) mod deletion;
mod feed_routes;
pub(crate) mod routes;
pub(crate) mod rows;
pub(crate) mod rules;

pub(crate) use rules::{AccountHandler, AccountMessage};
