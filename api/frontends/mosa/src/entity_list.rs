//! Helpers for lists that are stored in a single entity, with one row per entry.

use std::{cmp::Reverse, collections::BTreeMap};

use heliograph_cluster_api::{
    entities::{Row, Transaction, TxnError},
    model::DeviceId,
};

/// Reads a list that is stored as one row per entry. Returns up to `limit` entries with row keys
/// between `from` and `to`, in key order.
pub(crate) fn scan_list<T: Row>(
    txn: &mut Transaction<'_>,
    [from, to]: [&str; 2],
    limit: usize,
) -> Result<Vec<(String, T)>, TxnError> {
    let found = txn.scan(from, to, limit)?.into_iter();
    Ok(found.map(|(name, entry)| (String::from_utf8_lossy(&name).into_owned(), entry)).collect())
}

/// Chooses the entry to evict from a full list. Untrusted clients can add entries to the list, and
/// each entry belongs to a device.
///
/// The function finds the device with the most entries and picks that device's oldest entry. Adding
/// many entries for one device therefore cannot evict the entries of other devices.
/// `device_and_time` returns an entry's device and creation time.
pub(crate) fn eviction_candidate<T>(
    entries: &[(String, T)],
    device_and_time: impl Fn(&T) -> (&DeviceId, u64),
) -> Option<&str> {
    let mut counts: BTreeMap<&DeviceId, usize> = BTreeMap::new();
    for (_, entry) in entries {
        *counts.entry(device_and_time(entry).0).or_default() += 1;
    }
    let rank = |entry: &T| {
        let (device, since_ms) = device_and_time(entry);
        (counts[device], Reverse(since_ms))
    };
    entries.iter().max_by_key(|(_, entry)| rank(entry)).map(|(name, _)| name.as_str())
}
