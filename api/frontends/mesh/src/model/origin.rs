//! The network and the time of an account's first write, by which operators find throwaway accounts.
//!
//! Only a request with the account's own token sets the origin, and the origin never changes.

use heliograph_cluster_api::{
    entities::{Row, RowPolicy, Transaction, TxnError},
    storage::NetworkId,
};
use serde::{Deserialize, Serialize};

/// Key of the row that stores the account's origin.
pub(crate) const ORIGIN_KEY: &str = "origin";

#[derive(Serialize, Deserialize)]
struct OriginRow {
    network: NetworkId,
    /// Milliseconds since the Unix epoch.
    created_ms: u64,
}
impl Row for OriginRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}

/// Returns the start of an index key. The account name follows it.
pub(crate) fn index_prefix(network: NetworkId, created_ms: u64) -> String {
    format!("{network}{created_ms:016x}")
}

/// Returns the account's key in the index of accounts, or `None` if it has no origin.
pub(crate) fn index_key(txn: &mut Transaction<'_>) -> Result<Option<String>, TxnError> {
    let origin = txn.get::<OriginRow>(ORIGIN_KEY)?;
    Ok(origin.map(|row| index_prefix(row.network, row.created_ms) + txn.entity().key.as_str()))
}

/// Stores the client's network as the account's origin, unless the account has an origin.
pub(crate) fn record(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    if let (None, Some(owner)) = (index_key(txn)?, txn.owner()) {
        let created_ms = txn.now()?;
        txn.put(ORIGIN_KEY, &OriginRow { network: owner.network, created_ms });
        txn.index(index_prefix(owner.network, created_ms) + txn.entity().key.as_str());
    }
    Ok(())
}

/// Deletes the account's origin.
pub(crate) fn remove(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    if let Some(key) = index_key(txn)? {
        txn.unindex(key);
        txn.delete(ORIGIN_KEY);
    }
    Ok(())
}
