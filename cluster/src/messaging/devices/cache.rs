//! A cache from which all entries of one device can be removed in constant time.
//!
//! The cache has no index by device. Instead, it numbers its invalidations. An entry is valid if it
//! was read from its source after the last invalidation of its device. The same rule rejects a
//! value that was invalidated while it was being read.

use std::{
    hash::Hash,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
};

use heliograph_cache::{Cache, TableSpec};

use crate::model::MailboxKey;

/// Number of groups of devices that are invalidated together. They take 128 KiB. Even at 100
/// invalidations per second, an entry of an unrelated device stays valid for minutes.
const GROUPS: usize = 16_384;

/// The number of invalidations that a cache had seen at some moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Version(u64);

/// A cache of data that belongs to devices.
pub(crate) struct DeviceCache<K, V> {
    entries: Cache<K, (V, Version)>,
    owner: fn(&K, &V) -> MailboxKey,
    invalidations: AtomicU64,
    /// The number of each group's last invalidation.
    last_invalidations: Box<[AtomicU64]>,
}

impl<K: Eq + Hash, V: Clone> DeviceCache<K, V> {
    /// Creates a cache. `owner` returns the mailbox of the device to which an entry belongs.
    pub(crate) fn new(spec: TableSpec, owner: fn(&K, &V) -> MailboxKey) -> Self {
        Self {
            entries: Cache::new(spec),
            owner,
            invalidations: AtomicU64::new(0),
            last_invalidations: (0..GROUPS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Returns the value for `key`, unless it was invalidated or `is_valid` rejects it.
    pub(crate) fn get_if(&self, key: &K, is_valid: impl FnOnce(&V) -> bool) -> Option<V> {
        let is_usable = |(value, version): &(V, Version)| {
            self.is_current(key, value, *version) && is_valid(value)
        };
        self.entries.get_if(key, is_usable).map(|(value, _)| value)
    }

    /// Returns the version for [`Self::insert`]. Call this before reading the value from its
    /// source.
    pub(crate) fn version(&self) -> Version {
        Version(self.invalidations.load(SeqCst))
    }

    /// Caches a value. Returns `false` and caches nothing if the value's device may have been
    /// invalidated since `version`.
    pub(crate) fn insert(&self, key: K, value: V, version: Version) -> bool {
        let is_current = self.is_current(&key, &value, version);
        if is_current {
            self.entries.insert(key, (value, version));
        }
        is_current
    }

    /// Invalidates a device's entries, including those that are still being read.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        let number = self.invalidations.fetch_add(1, SeqCst) + 1;
        self.last_invalidation(mailbox).fetch_max(number, SeqCst);
    }

    fn is_current(&self, key: &K, value: &V, Version(version): Version) -> bool {
        self.last_invalidation(&(self.owner)(key, value)).load(SeqCst) <= version
    }

    fn last_invalidation(&self, MailboxKey([.., high, low]): &MailboxKey) -> &AtomicU64 {
        // A mailbox key is a keyed hash, so a client cannot choose to share another device's group.
        &self.last_invalidations[usize::from(u16::from_be_bytes([*high, *low])) % GROUPS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has room for 128 entries.
    const SPEC: TableSpec = TableSpec { name: "test", memory_divisor: 1 << 20, entry_bytes: 8 };

    fn mailbox(device: u128) -> MailboxKey {
        MailboxKey(device.to_be_bytes())
    }

    /// Returns a cache from a key to the number of its device.
    fn new_cache() -> DeviceCache<u128, u128> {
        DeviceCache::new(SPEC, |_, device| mailbox(*device))
    }

    #[test]
    fn invalidation_affects_only_entries_that_were_read_earlier_for_that_device() {
        let cache = new_cache();
        let before = cache.version();
        for (key, device) in [(1, 7), (2, 7), (3, 8)] {
            assert!(cache.insert(key, device, before));
        }
        cache.invalidate(&mailbox(7));
        assert_eq!([1, 2, 3].map(|key| cache.get_if(&key, |_| true)), [None, None, Some(8)]);
        assert!(!cache.insert(4, 7, before), "a value that was being read should be rejected");
        assert_eq!(cache.get_if(&4, |_| true), None);
        assert!(cache.insert(5, 8, before), "another device's lookup should not be repeated");
        assert!(cache.insert(1, 7, cache.version()));
        assert_eq!(cache.get_if(&1, |_| true), Some(7));
    }

    #[test]
    fn full_cache_admits_and_invalidates_new_entries() {
        let cache = new_cache();
        for device in 0..10 * SPEC.capacity() as u128 {
            assert!(cache.insert(device, device, cache.version()));
            assert_eq!(cache.get_if(&device, |_| true), Some(device));
            cache.invalidate(&mailbox(device));
            assert_eq!(cache.get_if(&device, |_| true), None);
        }
        assert_eq!(cache.entries.len(), SPEC.capacity());
    }
}
