//! Counts each network's entries in a cluster-wide list, so that one network cannot fill the list.
//!
//! The counters are rows of the list's entity, under `n/{network}`.

use heliograph_cluster_api::{
    entities::{Transaction, TxnError},
    storage::{NetworkId, StorageOwner},
};

/// Returns the network for which the entries of `owner` are counted.
pub(crate) fn network_of(owner: Option<StorageOwner>) -> NetworkId {
    owner.unwrap_or(StorageOwner::UNATTRIBUTED).network
}

/// Returns the number of entries of `network`.
pub(crate) fn get(txn: &mut Transaction<'_>, network: NetworkId) -> Result<i64, TxnError> {
    Ok(txn.get(key(network))?.unwrap_or(0))
}

/// Adds `delta`, which may be negative, to the number of entries of `network`.
pub(crate) fn add(
    txn: &mut Transaction<'_>,
    network: NetworkId,
    delta: i64,
) -> Result<(), TxnError> {
    match get(txn, network)? + delta {
        ..=0 => txn.delete(key(network)),
        count => txn.put(key(network), &count),
    }
    Ok(())
}

fn key(network: NetworkId) -> String {
    format!("n/{network}")
}
