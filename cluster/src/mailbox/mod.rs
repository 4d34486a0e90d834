//! Mailbox actors, which run on a shard's leader and deliver messages to connections and REST
//! clients.
//!
//! `actor` is the event loop, `event` defines its inputs and outputs, `handle` is its inbox and
//! holds the state of an idle mailbox, and `registry` starts and supervises the actors.

mod actor;
pub(crate) mod event;
pub(crate) mod handle;
pub(crate) mod registry;
