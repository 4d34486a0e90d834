//! Lists that are one entity, an entry a row.

use std::{cmp::Reverse, collections::BTreeMap};

use heliograph_cluster_api::{
    entities::{Row, Transaction, TxnError},
    model::DeviceId,
};

/// The first entries between two names, which are text, by name.
pub(crate) fn scan_list<T: Row>(
    txn: &mut Transaction<'_>,
    [from, to]: [&str; 2],
    limit: usize,
) -> Result<Vec<(String, T)>, TxnError> {
    let found = txn.scan(from, to, limit)?.into_iter();
    Ok(found.map(|(name, entry)| (String::from_utf8_lossy(&name).into_owned(), entry)).collect())
}

/// What goes when a full list that strangers fill takes one more: the oldest of those about the device that most are about, so that nobody
/// pushes out others. `about` tells an entry's device, and since when it is there.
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
