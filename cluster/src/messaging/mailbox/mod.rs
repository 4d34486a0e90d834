//! Mailbox actors, which run on a shard's leader and deliver messages to connections and REST
//! clients.
//!
//! - `actor`: the actor's message handlers.
//! - `event`: the actor's inputs and outputs.
//! - `fingerprint`: the keyed hashes that identify messages and senders.
//! - `handle`: the actor's messages and inbox, and the saved state of an idle mailbox.
//! - `idle_budget`: limits the actors of mailboxes that have no connections or long polls.
//! - `registry`: starts and supervises the actors.

mod actor;
pub(crate) mod event;
pub(crate) mod fingerprint;
pub(crate) mod handle;
pub(crate) mod idle_budget;
pub(crate) mod registry;
