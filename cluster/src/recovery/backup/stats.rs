//! Counts the devices, API keys and messages in a shard's rows without decoding their values.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    machine::{Ownership, RowKind, row_kind, row_slot},
    model::Slot,
};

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

/// Computes the [`BackupStats`] of one shard from its rows.
///
/// A shard that was just split still has rows of another shard. The row that shows this comes last,
/// so the counts are kept per slot until then.
#[derive(Debug, Default)]
pub struct ShardRowCounter {
    slots: BTreeMap<Slot, BackupStats>,
    ownership: Ownership,
}

impl ShardRowCounter {
    /// Adds one row of the shard to the counts.
    pub fn add_row(&mut self, key: &[u8], value: &[u8]) {
        if let Some(slot) = row_slot(key) {
            self.slots.entry(slot).or_default().add_row(key, value);
        } else if let Some(ownership) = Ownership::from_row(key, value) {
            self.ownership = ownership;
        }
    }

    /// Returns the counts of the rows that the shard owns.
    pub fn finish(self) -> BackupStats {
        let mut total = BackupStats::default();
        let owned = self.slots.iter().filter(|(slot, _)| self.ownership.owns(**slot));
        owned.for_each(|(_, stats)| total.merge(stats));
        total
    }
}

impl BackupStats {
    fn add_row(&mut self, key: &[u8], value: &[u8]) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::{
        Command, ShardConfig,
        test_support::{TestShard, message, register},
    };

    #[test]
    fn rows_of_the_other_half_of_a_split_are_not_counted() {
        let mut parent = TestShard::new(ShardConfig::default());
        for number in [0x10, 0x90, 0xa0] {
            parent.apply_one(Command::Register(register(number, 1, 1)));
            parent.apply_one(Command::Enqueue(message(number, "a", "1", "x")));
        }
        let child = parent.split_in_half();
        let counts = [parent, child].map(|shard| {
            let mut counter = ShardRowCounter::default();
            shard.rows.iter().for_each(|(key, value)| counter.add_row(key, value));
            let BackupStats { devices, api_keys, messages, .. } = counter.finish();
            [devices, api_keys, messages]
        });
        assert_eq!(counts, [[1; 3], [2; 3]]);
    }
}
