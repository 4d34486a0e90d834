//! Pure state machines: functions of (rows, command) → (rows, outcome, effects).
//!
//! No clock, randomness, I/O or `async` here; every replica that applies the same commands holds
//! the same rows.

pub mod blobs;
mod bounds;
mod calendar;
mod clock;
mod codec;
mod command;
mod current_rows;
mod dedup;
mod delivery;
#[cfg(test)]
mod delivery_model_test;
mod deposit;
mod devices;
pub mod entities;
mod fresh;
mod layout;
mod limits;
mod linked;
mod mailboxes;
mod outcome;
mod pending;
pub mod queries;
mod recovery;
mod room;
mod rooms;
mod rows;
mod senders;
mod shard;
#[cfg(test)]
mod shard_model_test;
mod tallies;
mod target;
#[cfg(test)]
pub(crate) mod test_support;

pub use blobs::{BlobRow, Holder, Released};
pub use bounds::Bounds;
pub use calendar::{Calendar, ClockCommand};
pub use clock::{JUMP_MS, LARGE_JUMP_MS, Readings, ShardClock};
pub use codec::DecodeError;
pub use command::*;
pub use current_rows::CurrentRows;
pub use delivery::{Delivery, DeliveryLimits, Input, Output, Resting, Resume, SubscriptionId};
pub use deposit::Deposit;
pub use entities::{EntityChange, EntityCommand, EntityOutcome, EntityPlace, Epoch, Parcel};
pub use layout::{RowKind, row_kind};
pub use limits::{Limits, Shares};
pub use linked::{Copied, LINKS_MAX, LinkCommand, LinkRow};
pub use outcome::{Effect, Outcome, Removal};
pub use pending::{Found, Gap, LaneCounts, LaneRead, MailboxCounts};
pub use recovery::{RecoveryCommand, RecoveryHash, SetRecovery};
pub use rooms::Rooms;
pub use rows::{DeviceRow, KeyRow, Standing};
pub use senders::hash as sender_hash;
pub use shard::{Applied, ShardMachine};
pub use tallies::Tally;
