//! What a shard bounds.

use serde::{Deserialize, Serialize};

/// The bounds of a shard. They decide what commands do, so every replica must hold the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardConfig {
    /// Pending messages of a mailbox. 10,000: a month offline at one message every four minutes.
    pub max_mailbox_messages: u32,
    /// Bytes of the pending messages' rows of a mailbox. 64 MiB: a thousand of the largest.
    pub max_mailbox_bytes: u64,
    /// API keys of a device; a further one drops the oldest. 8: a few installations and rotations.
    pub max_keys_per_device: usize,
    /// The longest a message waits, in milliseconds; a longer wish is cut to it. A year: operators set
    /// what clients may wish for.
    pub max_ttl_ms: u64,
    /// How long a message id is remembered, in milliseconds of shard time.
    pub dedup_window_ms: u64,
    /// How many message ids a shard remembers at most. A million take some 60 MB.
    pub max_dedup_entries: usize,
    /// Skipped ranges kept for one priority of a mailbox; a further one drops the oldest. 128:
    /// what expires together is one range, so this many need acknowledgements in between.
    pub max_gaps: usize,
    /// How much of a mailbox those who write to it may fill.
    #[serde(default, skip_serializing_if = "SenderShares::is_default")]
    pub shares: SenderShares,
}

/// How much of a mailbox may be filled by whom, in hundredths of what it holds. 100 bounds nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderShares {
    /// By one sender.
    pub sender_percent: u8,
    /// By all together who registered within the last day.
    pub new_devices_percent: u8,
}

impl Default for SenderShares {
    /// Nobody keeps others from writing, and a swarm of new ids does not either.
    fn default() -> Self {
        Self { sender_percent: 25, new_devices_percent: 50 }
    }
}

impl SenderShares {
    /// Nobody is bounded.
    pub const UNLIMITED: Self = Self { sender_percent: 100, new_devices_percent: 100 };

    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for ShardConfig {
    fn default() -> Self {
        const HOUR_MS: u64 = 60 * 60 * 1000;
        Self {
            max_mailbox_messages: 10_000,
            max_mailbox_bytes: 64 * 1024 * 1024,
            max_keys_per_device: 8,
            max_ttl_ms: 366 * 24 * HOUR_MS,
            dedup_window_ms: HOUR_MS,
            max_dedup_entries: 1_000_000,
            max_gaps: 128,
            shares: SenderShares::default(),
        }
    }
}
