//! Counts the devices, API keys and messages in a shard's rows without decoding their values.

use serde::{Deserialize, Serialize};

use crate::machine::{RowKind, row_kind};

/// The counts of devices, API keys and messages in one shard or in all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStats {
    /// The number of registered devices.
    pub devices: u64,
    /// The number of valid API keys.
    pub api_keys: u64,
    /// The number of messages that are accepted and not yet acknowledged.
    pub messages: u64,
    /// The total size of the message rows, in bytes.
    pub message_bytes: u64,
    /// The latest expiry time of any message, in Unix milliseconds, or 0 if there are no messages.
    pub last_expiry_ms: u64,
}

impl BackupStats {
    /// Adds one row of a shard to the counts.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) {
        match row_kind(key) {
            Some(RowKind::Device) => self.devices += 1,
            Some(RowKind::ApiKey) => self.api_keys += 1,
            Some(RowKind::Message) => {
                self.messages += 1;
                self.message_bytes += value.len() as u64;
            }
            Some(RowKind::Expiry { at_ms }) => self.last_expiry_ms = self.last_expiry_ms.max(at_ms),
            None => {}
        }
    }

    /// Adds the counts of another shard to these counts.
    pub fn merge(&mut self, other: &Self) {
        self.devices += other.devices;
        self.api_keys += other.api_keys;
        self.messages += other.messages;
        self.message_bytes += other.message_bytes;
        self.last_expiry_ms = self.last_expiry_ms.max(other.last_expiry_ms);
    }
}
