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

pub use blobs::{BlobOwner, BlobRow, ReleasedBlob};
pub use bounds::ShardQuotas;
pub use calendar::{Calendar, ClockCommand};
pub use clock::{ClockReadings, JUMP_THRESHOLD_MS, LARGE_JUMP_THRESHOLD_MS, ShardClock};
pub use codec::DecodeError;
pub use command::*;
pub use current_rows::MergedRows;
pub use delivery::{
    DeliveryInput, DeliveryLimits, DeliveryOutput, DeliveryState, PassivatedDelivery,
    SubscriptionId, SubscriptionResume,
};
pub use deposit::QuotaQuery;
pub use entities::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, OutboxEpoch, RoutedMessage,
};
pub use layout::{RowKind, row_kind};
pub use limits::{SenderShares, ShardConfig};
pub use linked::{LinkCommand, LinkRow, LinkedCopy, MAX_LINKS};
pub use outcome::{Effect, Outcome, RemovalReason};
pub use pending::{Gap, MailboxCounts, MessageSummary, QueueCounts, QueuePage};
pub use recovery::{RecoveryCommand, RecoveryProofHash, SetRecoveryCode};
pub use rooms::QuotaOverrides;
pub use rows::{ApiKeyRow, DeviceRow, OwnershipProof};
pub use senders::hash as sender_hash;
pub use shard::{ApplyResult, ShardStateMachine};
pub use tallies::UsageTotals;
