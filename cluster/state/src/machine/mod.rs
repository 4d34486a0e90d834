//! Deterministic state machines for shards and message delivery.
//!
//! Applying a command to a shard's rows yields new rows, an outcome and effects. This module uses
//! no system clock, randomness, I/O or `async`, so replicas that apply the same commands hold the
//! same rows.

mod apply_context;
pub mod blobs;
mod command;
mod config;
mod delivery;
mod devices;
pub mod entities;
mod mailbox;
pub mod queries;
mod quota;
mod rows;
mod shard;
#[doc(hidden)]
pub mod test_support;
mod time;

pub use blobs::{BlobOwner, BlobRow, ReleasedBlob};
pub use command::{
    codec::DecodeError,
    outcome::{Effect, Outcome, RemovalReason},
    *,
};
pub use config::{SenderShares, ShardConfig};
pub use delivery::{
    DeliveryInput, DeliveryLimits, DeliveryOutput, DeliveryState, PassivatedDelivery,
    SubscriptionId, SubscriptionResume,
};
pub use devices::{
    links::{LinkCommand, LinkRow, LinkedCopy, MAX_LINKS},
    recovery_codes::{RecoveryCommand, RecoveryProofHash, SetRecoveryCode},
};
pub use entities::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, OutboxEpoch, RoutedMessage,
};
pub use mailbox::senders::hash as sender_hash;
pub use queries::types::{Gap, MailboxCounts, MessageSummary, QueueCounts, QueuePage};
pub use quota::{
    check::QuotaQuery, overrides::QuotaOverrides, sender_usage::UsageTotals,
    shard_quotas::ShardQuotas,
};
pub use rows::{
    ApiKeyRow, DeviceRow, OwnershipProof,
    layout::{RowKind, row_kind},
    merged::MergedRows,
};
pub use shard::{ApplyResult, ShardStateMachine};
pub use time::{
    calendar::{Calendar, ClockCommand},
    clock::{ClockReadings, JUMP_THRESHOLD_MS, LARGE_JUMP_THRESHOLD_MS, ShardClock},
};
