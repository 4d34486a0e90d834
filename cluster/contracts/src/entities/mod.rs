//! Entities: named sets of rows that change together, and the way domains work with them (design
//! decision 25). Everything here is free of cluster, wire and disk.
//!
//! A domain's rules are plain functions over [`Rows`], tested [`OnMap`]. [`Entities::change`] runs them on
//! whichever node a request came to: it fetches what they read, has done what they want, and runs them
//! again where the entity changed meanwhile. What they want is a [`Change`], and it is done wholly or not
//! at all; replicas put rows and never run a domain's code. What an entity is told by messages and timers
//! its [`Domain`] receives.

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
    ANSWER_BYTES_MAX, CHANGE_BYTES_MAX, CHANGE_PARTS_MAX, Change, Notice, Post, ROW_BYTES_MAX,
    ROW_KEY_BYTES_MAX, Sum, Timer,
};
pub use domain::{Domain, Domains, Failure, KindTwice, Message, Panicked, Untold};
pub use handle::{ChangeError, Entities};
pub use hostile::Hostile;
pub use id::{Cause, EntityId, EntityKind, Once};
pub use known::{View, Want};
pub use on_map::OnMap;
pub use port::{EntityError, EntityPort, Proposal, Verdict};
pub use row::{Later, Row, decode, encode};
pub use rows::{Rows, Stop};
pub use time::{ClockOffsets, time_until};
pub use watch::Watch;
