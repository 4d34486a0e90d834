//! Tracks each sender's usage: the number and size of its pending messages across all mailboxes of
//! a shard.
//!
//! The usage is updated whenever a message is stored or removed. The state machine does not enforce
//! a limit on it. Instead, shard leaders tell each other about the senders whose usage has reached
//! a threshold (*heavy* senders). If a sender is over its quota, the leader rejects the sender's
//! message without proposing it to Raft.

use std::collections::{BTreeMap, btree_map::Entry};

use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::machine::rows::{self, layout, senders::SenderCharge};

/// The usage at which a sender counts as *heavy*. A sender is heavy if either the number or the
/// size of its pending messages reaches this threshold. A shard reports only heavy senders to the
/// leaders of other shards.
///
/// With 16 shards, a sender can therefore use about 10% of its quota without being reported.
const HEAVY_THRESHOLD: UsageTotals = UsageTotals { messages: 32, bytes: 256 * 1024 };
/// Maximum number of senders whose usage is cached between checkpoints (about 2 MB). Above this
/// limit, the cache is flushed. Senders with high usage are always cached and do not count toward
/// the limit.
const MAX_CACHED_SENDERS: usize = 16_384;
/// Number of rows to read per scan when loading the usage of senders that have reached
/// `HEAVY_THRESHOLD`.
const PAGE_ROWS: usize = 1_024;
/// Approximate encoded size of a usage row, in bytes.
const ROW_BYTES: usize = 16;

/// The number and size of a sender's pending messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageTotals {
    /// Number of pending messages.
    pub messages: u32,
    /// Total size of the pending messages' rows and blobs, in bytes.
    pub bytes: u64,
}

impl UsageTotals {
    fn is_heavy(self) -> bool {
        self.messages >= HEAVY_THRESHOLD.messages || self.bytes >= HEAVY_THRESHOLD.bytes
    }

    /// Returns the sum of two usage totals, saturating on overflow.
    #[must_use]
    pub fn saturating_add(self, other: Self) -> Self {
        Self {
            messages: self.messages.saturating_add(other.messages),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct CachedUsage {
    current: UsageTotals,
    /// The sender's usage as it was last written to storage.
    flushed: UsageTotals,
}

/// Shard-wide usage per sender, keyed by [`crate::machine::sender_hash`].
#[derive(Debug, Default)]
pub(crate) struct ShardSenderUsage {
    cached: BTreeMap<u64, CachedUsage>,
    /// Number of senders loaded into the cache since the last flush.
    loaded_since_flush: usize,
    /// Total bytes stored for new devices. A sender counts as new if it sent the data within a day
    /// of registering.
    ///
    /// The first element is the current total. The second element is the total that was last
    /// written to storage.
    new_device_bytes: [u64; 2],
}

impl ShardSenderUsage {
    /// Loads the usage of the senders that have reached `HEAVY_THRESHOLD`. The usage of other
    /// senders is loaded when it is needed.
    pub(crate) fn load(source: &(impl RowsRead + ?Sized)) -> Result<Self, storage::Error> {
        let (mut from, end) = layout::heavy_sender_range();
        let new_device_bytes = source.get(&layout::new_device_usage())?;
        let new_device_bytes = [new_device_bytes.map_or(Ok(0), |value| rows::decode(&value))?; 2];
        let mut cached = BTreeMap::new();
        loop {
            let page = source.scan(&from, &end, PAGE_ROWS)?;
            for (key, value) in &page {
                let sender =
                    layout::parse_usage_sender(key).ok_or(rows::corruption("sender usage key"))?;
                let current: UsageTotals = rows::decode(value)?;
                cached.insert(sender, CachedUsage { current, flushed: current });
            }
            match page.last() {
                Some((key, _)) if page.len() == PAGE_ROWS => from = [key, &[0][..]].concat(),
                _ => return Ok(Self { cached, loaded_since_flush: 0, new_device_bytes }),
            }
        }
    }

    fn get_mut(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        sender: u64,
    ) -> Result<&mut UsageTotals, storage::Error> {
        let cached = match self.cached.entry(sender) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let value = source.get(&layout::sender_usage(sender, false))?;
                let current =
                    value.map_or(Ok(UsageTotals::default()), |value| rows::decode(&value))?;
                self.loaded_since_flush += 1;
                entry.insert(CachedUsage { current, flushed: current })
            }
        };
        Ok(&mut cached.current)
    }

    /// Adds a stored message to its sender's usage.
    pub(crate) fn add(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        SenderCharge { sender, bytes, is_new_device }: SenderCharge,
    ) -> Result<(), storage::Error> {
        self.new_device_bytes[0] += if is_new_device { bytes } else { 0 };
        let usage = self.get_mut(source, sender)?;
        *usage = usage.saturating_add(UsageTotals { messages: 1, bytes });
        Ok(())
    }

    /// Subtracts a removed message from its sender's usage. An older message may never have been
    /// added to the usage, so the result is not allowed to drop below 0.
    pub(crate) fn remove(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        charge: SenderCharge,
    ) -> Result<(), storage::Error> {
        self.remove_many(source, 1, charge)
    }

    /// Like [`Self::remove`], for several messages of one sender and their total charge.
    pub(crate) fn remove_many(
        &mut self,
        source: &(impl RowsRead + ?Sized),
        messages: u32,
        SenderCharge { sender, bytes, is_new_device }: SenderCharge,
    ) -> Result<(), storage::Error> {
        let new_device_bytes = if is_new_device { bytes } else { 0 };
        self.new_device_bytes[0] = self.new_device_bytes[0].saturating_sub(new_device_bytes);
        let usage = self.get_mut(source, sender)?;
        usage.messages = usage.messages.saturating_sub(messages);
        usage.bytes = if usage.messages == 0 { 0 } else { usage.bytes.saturating_sub(bytes) };
        Ok(())
    }

    /// Adds `delta` to the total bytes stored for new devices (registered less than a day ago).
    /// This is used for data that is stored outside mailboxes, such as files.
    pub(crate) fn adjust_new_device_bytes(&mut self, delta: i64) {
        self.new_device_bytes[0] = self.new_device_bytes[0].saturating_add_signed(delta);
    }

    /// Returns one sender's usage in this shard.
    pub(crate) fn get(
        &self,
        source: &(impl RowsRead + ?Sized),
        sender: u64,
    ) -> Result<UsageTotals, storage::Error> {
        match self.cached.get(&sender) {
            Some(cached) => Ok(cached.current),
            // Read only the row for normal usage. Senders with high usage have a different row, but
            // those senders are always in the cache, and this sender is not.
            None => {
                let row = source.get(&layout::sender_usage(sender, false))?;
                row.map_or(Ok(UsageTotals::default()), |value| rows::decode(&value))
            }
        }
    }

    /// Returns the number and size of the pending messages of each sender that has reached
    /// `HEAVY_THRESHOLD`. Senders are identified by the hash of their device id.
    pub(crate) fn heavy_senders(&self) -> Vec<(u64, UsageTotals)> {
        let heavy_senders = self.cached.iter().filter(|(_, cached)| cached.current.is_heavy());
        heavy_senders.map(|(sender, cached)| (*sender, cached.current)).collect()
    }

    /// Returns the total bytes stored for new devices. A sender counts as new if it sent the data
    /// within a day of registering.
    pub(crate) fn new_device_bytes(&self) -> u64 {
        self.new_device_bytes[0]
    }

    /// Writes the cached usage of senders to storage if the cache has grown beyond its limit.
    /// Called after each batch of commands.
    pub(crate) fn enforce_limits(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        if self.loaded_since_flush > MAX_CACHED_SENDERS {
            self.flush(target);
        }
    }

    /// Writes the usage rows that have changed. Then evicts the senders whose usage is below
    /// `HEAVY_THRESHOLD` from the cache.
    pub(crate) fn flush(&mut self, target: &mut (impl RowsWrite + ?Sized)) {
        for (sender, cached) in &mut self.cached {
            let (current, flushed) = (cached.current, cached.flushed);
            if current == flushed {
                continue;
            }
            let is_row_obsolete = current.messages == 0 || current.is_heavy() != flushed.is_heavy();
            if is_row_obsolete && flushed.messages > 0 {
                target.delete(&layout::sender_usage(*sender, flushed.is_heavy()));
            }
            if current.messages > 0 {
                let row = rows::encode(&current, ROW_BYTES);
                target.put(&layout::sender_usage(*sender, current.is_heavy()), row);
            }
            cached.flushed = current;
        }
        self.cached.retain(|_, cached| cached.current.is_heavy());
        self.loaded_since_flush = 0;
        let [current, flushed] = self.new_device_bytes;
        match current {
            _ if current == flushed => {}
            0 => target.delete(&layout::new_device_usage()),
            _ => target.put(&layout::new_device_usage(), rows::encode(&current, ROW_BYTES)),
        }
        self.new_device_bytes = [current; 2];
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::MemoryRows;

    use super::*;

    fn charge(sender: u64, bytes: u64) -> SenderCharge {
        SenderCharge { sender, bytes, is_new_device: sender == 8 }
    }

    #[test]
    fn sender_usage_survives_reload() {
        let (mut rows, mut table) = (MemoryRows::default(), ShardSenderUsage::default());
        for _ in 0..HEAVY_THRESHOLD.messages {
            table.add(&rows, charge(7, 100)).unwrap();
        }
        table.add(&rows, charge(8, 10)).unwrap();
        table.add(&rows, charge(9, 10)).unwrap();
        table.remove(&rows, charge(9, 10)).unwrap();
        let heavy = UsageTotals { messages: 32, bytes: 3_200 };
        assert_eq!(table.heavy_senders(), [(7, heavy)]);
        table.flush(&mut rows);
        let light = UsageTotals { messages: 1, bytes: 10 };
        for (sender, usage) in [(7, heavy), (8, light), (9, UsageTotals::default())] {
            assert_eq!(table.get(&rows, sender).unwrap(), usage);
        }
        assert_eq!(table.new_device_bytes(), 10);
        assert_eq!(
            (rows.len(), table.cached.len()),
            (3, 1),
            "a sender without usage should have no row"
        );
        let mut table = ShardSenderUsage::load(&rows).unwrap();
        assert_eq!(table.new_device_bytes(), 10);
        assert_eq!(table.heavy_senders(), [(7, heavy)]);
        // Remove messages until sender 7 no longer counts as a sender with high usage. Then remove
        // the rest, which must delete the sender's usage row.
        table.remove(&rows, charge(7, 100)).unwrap();
        table.remove(&rows, charge(8, 10)).unwrap();
        table.flush(&mut rows);
        assert_eq!((rows.len(), table.heavy_senders()), (1, vec![]));
        for _ in 0..40 {
            table.remove(&rows, charge(7, 100)).unwrap();
        }
        table.flush(&mut rows);
        assert!(rows.is_empty());
    }

    #[test]
    fn load_reads_all_heavy_senders_across_pages() {
        let (mut rows, mut table) = (MemoryRows::default(), ShardSenderUsage::default());
        for sender in 0..PAGE_ROWS as u64 * 2 + 1 {
            table.add(&rows, charge(sender, HEAVY_THRESHOLD.bytes)).unwrap();
        }
        table.flush(&mut rows);
        let reloaded = ShardSenderUsage::load(&rows).unwrap();
        assert_eq!(reloaded.heavy_senders().len(), PAGE_ROWS * 2 + 1);
    }
}
