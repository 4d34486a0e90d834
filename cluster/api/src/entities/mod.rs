//! Entities: named sets of rows that change together, and the way domains work with them (design
//! decision 25). Everything here is free of cluster, wire and disk.
//!
//! A domain's rules are plain functions over [`Transaction`], tested [`TestEntity`]. [`Entities::transact`] runs them on
//! whichever node a request came to: it fetches what they read, has done what they want, and runs them
//! again where the entity changed meanwhile. What they want is a [`ChangeSet`], and it is done wholly or not
//! at all; replicas put rows and never run a domain's code. What an entity is told by messages and timers
//! its [`EntityHandler`] receives.

mod backend;
mod change_set;
mod client;
mod flaky_backend;
mod handler;
mod id;
pub mod index;
mod read_set;
mod row;
mod schema_version;
mod test_entity;
mod time;
mod transaction;
mod watch;

pub use backend::{CommitOutcome, EntityBackend, EntityError, EntityProposal};
pub use change_set::{
    ChangeSet, Increment, MAX_CHANGE_BYTES, MAX_CHANGE_OPS, MAX_RESPONSE_BYTES, MAX_ROW_BYTES,
    MAX_ROW_KEY_BYTES, MailboxMessage, OutboxMessage, TimerUpdate,
};
pub use client::{ChangeError, Entities};
pub use flaky_backend::FlakyBackend;
pub use handler::{
    DuplicateKindError, EntityHandler, EntityMessage, HandlerError, HandlerPanicked,
    HandlerRegistry, NoopHandler,
};
pub use id::{ChangeCause, EntityId, EntityKind, IdempotencyKey};
pub use read_set::{EntityView, RowRange};
pub use row::{Row, Since, decode, encode};
pub use test_entity::TestEntity;
pub use time::{ClockOffsets, time_until};
pub use transaction::{Transaction, TxnError};
pub use watch::EntityWatch;
