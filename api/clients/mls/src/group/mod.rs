//! One group on one device.
//!
//! [`state`] holds the stored record, [`log`] applies the entries of the group's log to it, and
//! [`worker`] sends the requests that bring the group to the state that the app asked for.

mod log;
mod state;
mod worker;

pub(crate) use state::{Group, Status};
pub use state::{GroupInfo, GroupStatus, Member};
pub(crate) use worker::{Goal, Worker};
