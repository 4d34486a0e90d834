//! The stored data of accounts, mesh nodes and gateways, and the messages that they send to each
//! other.
//!
//! Each account, mesh node and gateway is an entity: a set of rows that change together in one
//! transaction. Several modules of this crate keep rows in an account's entity. All types in this
//! module are written to storage, so their encoding must not change.

pub(crate) mod account;
pub(crate) mod account_orders;
pub(crate) mod amount;
pub(crate) mod audience;
pub(crate) mod blocklist;
pub(crate) mod channel;
pub(crate) mod gateway;
pub(crate) mod grant;
pub(crate) mod link_report;
pub(crate) mod message;
pub(crate) mod node;
pub(crate) mod node_set;
pub(crate) mod origin;
pub(crate) mod radio_keys;
pub(crate) mod renumbering;
pub(crate) mod send_options;
pub(crate) mod suspension;
pub(crate) mod weather;
