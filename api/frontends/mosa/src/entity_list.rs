//! Lists that are stored in a single entity, with one row per entry.

use heliograph_cluster_api::entities::{Row, Transaction, TxnError};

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
