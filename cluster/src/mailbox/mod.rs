//! Mailbox actors, which run on a shard's leader and deliver messages to connections and REST
//! clients.
//!
//! `actor` is the event loop, `handle` is its inbox, `passivation` holds the state of idle
//! mailboxes, and `registry` starts and supervises the actors.

pub(crate) mod actor;
pub(crate) mod handle;
pub(crate) mod passivation;
pub(crate) mod registry;
