//! Stored rows and entity messages of accounts, mesh nodes and gateways.
//!
//! These three kinds of entity send messages to each other, and several domains keep rows in an
//! account's entity. All types in this module are stored, so their encoding must not change.

pub(crate) mod account;
pub(crate) mod blocklist;
pub(crate) mod gateway;
pub(crate) mod grant;
pub(crate) mod message;
pub(crate) mod node;
pub(crate) mod node_set;
