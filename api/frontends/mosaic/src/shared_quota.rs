//! Counters for a cluster-wide quota that one network cannot use up.
//!
//! A network may not hold more than it leaves free, so it gets at most 50% of the quota.
//!
//! ```text
//! (empty key)       i64: the total usage
//! n  network (8)    i64: the usage of one network
//! ```

use heliograph_cluster_api::{
    entities::{RowRange, Transaction, TxnError},
    storage::{NetworkId, StorageOwner},
};

/// Returns the network whose share the writes of `owner` use.
pub(crate) fn network_of(owner: Option<StorageOwner>) -> NetworkId {
    owner.unwrap_or(StorageOwner::UNATTRIBUTED).network
}

/// Returns the usage of all networks together.
pub(crate) fn total(txn: &mut Transaction<'_>) -> Result<u64, TxnError> {
    usage(txn, b"")
}

/// Returns `true` if `network` may use `amount` more of `quota`.
pub(crate) fn has_room(
    txn: &mut Transaction<'_>,
    network: NetworkId,
    amount: u64,
    quota: u64,
) -> Result<bool, TxnError> {
    let key = prefetch(txn, network)?;
    Ok(usage(txn, &key)? + amount <= quota.saturating_sub(total(txn)? + amount))
}

/// Adds `delta`, which may be negative, to the usage of `network`.
pub(crate) fn add(
    txn: &mut Transaction<'_>,
    network: NetworkId,
    delta: i64,
) -> Result<(), TxnError> {
    for key in [prefetch(txn, network)?, Vec::new()] {
        match usage(txn, &key)?.saturating_add_signed(delta) {
            0 => txn.delete(key),
            sum => txn.put(key, &sum.cast_signed()),
        }
    }
    Ok(())
}

/// Fetches both counters with one request, and returns the key of the network's counter.
fn prefetch(txn: &mut Transaction<'_>, network: NetworkId) -> Result<Vec<u8>, TxnError> {
    let key = [b"n", &network.0.to_be_bytes()[..]].concat();
    txn.prefetch([RowRange::single(""), RowRange::single(&key)])?;
    Ok(key)
}

fn usage(txn: &mut Transaction<'_>, key: &[u8]) -> Result<u64, TxnError> {
    Ok(txn.get::<i64>(key)?.unwrap_or(0).cast_unsigned())
}
