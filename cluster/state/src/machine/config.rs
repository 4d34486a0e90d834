//! Per-shard limits.

use heliograph_cluster_api::settings::{
    DEFAULT_DEDUP_WINDOW_MS, MAX_TTL_MS, MAX_UNREGISTERED_BYTES, MAX_UNREGISTERED_MESSAGES,
    Settings,
};
use serde::{Deserialize, Serialize};
use smart_default::SmartDefault;

/// The limits that a shard enforces. All replicas must use the same limits, because the limits
/// affect the results of commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, SmartDefault)]
pub struct ShardConfig {
    /// The quotas that apply until a command changes them.
    #[default(ShardQuotas::from(&Settings::default()))]
    pub initial_quotas: ShardQuotas,
    /// Maximum number of API keys per device. Adding another key revokes the oldest. The default of
    /// 8 allows for a few installations and key rotations.
    #[default(8)]
    pub max_keys_per_device: usize,
    /// Maximum message TTL in milliseconds. Longer TTLs are clamped. The default is 1 year, because
    /// operators set the limit for clients separately.
    #[default(MAX_TTL_MS)]
    pub max_ttl_ms: u64,
    /// Time for which a message id is kept for deduplication, in milliseconds of shard time.
    #[default(DEFAULT_DEDUP_WINDOW_MS)]
    pub dedup_window_ms: u64,
    /// Maximum number of deduplication entries per shard. 1 million entries use about 50 MB.
    #[default(1_000_000)]
    pub max_dedup_entries: usize,
    /// Maximum number of ranges of expired or canceled messages that are remembered for each
    /// priority of a mailbox. Adding another range drops the oldest range.
    ///
    /// Consecutive expired messages form a single range. The default of 128 is therefore only
    /// reached if acknowledged messages lie between the expired ones.
    #[default(128)]
    pub max_gaps: usize,
}

/// The default quotas for a shard's mailboxes. Lowering a quota does not delete existing messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardQuotas {
    /// Maximum number of pending messages per mailbox.
    pub mailbox_messages: u32,
    /// Maximum total size of a mailbox's pending message rows and blobs, in bytes.
    pub mailbox_size: u64,
    /// Limits on the share of a mailbox that senders may fill.
    pub shares: SenderShares,
    /// Maximum number of pending messages for an unregistered device id.
    pub unregistered_messages: u32,
    /// Maximum total size of the pending messages for an unregistered device id, in bytes.
    pub unregistered_size: u64,
}

impl From<&Settings> for ShardQuotas {
    fn from(settings: &Settings) -> Self {
        Self {
            mailbox_messages: settings.mailbox_messages,
            mailbox_size: settings.mailbox_size,
            shares: SenderShares {
                sender_percent: settings.sender_share,
                new_devices_percent: settings.new_device_share(),
            },
            unregistered_messages: MAX_UNREGISTERED_MESSAGES,
            unregistered_size: MAX_UNREGISTERED_BYTES,
        }
    }
}

/// Limits on the share of a mailbox that senders may fill, in percent of its capacity. 100 means no
/// limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderShares {
    /// Percentage of a mailbox that a single sender may fill.
    pub sender_percent: u8,
    /// Percentage of a mailbox that all devices registered in the last day may fill together.
    pub new_devices_percent: u8,
}

impl SenderShares {
    /// Limits of 100%, which let any sender fill the whole mailbox.
    pub const UNLIMITED: Self = Self { sender_percent: 100, new_devices_percent: 100 };
}
