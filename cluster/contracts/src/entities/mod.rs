//! Entities: named sets of rows that change together, and the way domains work with them (design
//! decision 25). Everything here is free of cluster, wire and disk.
//!
//! A domain's rules are plain functions over [`Transaction`], tested [`TestEntity`]. [`Entities::transact`] runs them on
//! whichever node a request came to: it fetches what they read, has done what they want, and runs them
//! again where the entity changed meanwhile. What they want is a [`ChangeSet`], and it is done wholly or not
//! at all; replicas put rows and never run a domain's code. What an entity is told by messages and timers
//! its [`EntityHandler`] receives.

mod change;
mod domain;
mod handle;
mod hostile;
mod id;
pub mod index;
mod known;
mod on_map;
mod port;
mod row;
mod rows;
mod shape;
mod time;
mod watch;

pub use change::{
    ChangeSet, Increment, MAX_CHANGE_BYTES, MAX_CHANGE_OPS, MAX_RESPONSE_BYTES, MAX_ROW_BYTES,
    MAX_ROW_KEY_BYTES, MailboxMessage, OutboxMessage, TimerUpdate,
};
pub use domain::{
    DuplicateKindError, EntityHandler, EntityMessage, HandlerError, HandlerPanicked,
    HandlerRegistry, NoopHandler,
};
pub use handle::{ChangeError, Entities};
pub use hostile::FlakyBackend;
pub use id::{ChangeCause, EntityId, EntityKind, IdempotencyKey};
pub use known::{EntityView, RowRange};
pub use on_map::TestEntity;
pub use port::{CommitOutcome, EntityBackend, EntityError, EntityProposal};
pub use row::{Row, Since, decode, encode};
pub use rows::{Transaction, TxnError};
pub use time::{ClockOffsets, time_until};
pub use watch::EntityWatch;
