//! The network and the time of an account's first write, by which operators find throwaway accounts.
//!
//! Only a request with the account's own token sets the origin, and the origin never changes.

use std::time::Duration;

use heliograph_cluster_api::{
    entities::{Deletion, Transaction, TxnError, impl_row},
    storage::NetworkId,
};
use serde::{Deserialize, Serialize};

/// Key of the row that stores the account's origin.
pub(crate) const ORIGIN_KEY: &str = "origin";

/// The network and the time of an account's first write.
#[derive(Serialize, Deserialize)]
pub(crate) struct OriginRow {
    network: NetworkId,
    /// Milliseconds since the Unix epoch.
    created_ms: u64,
}
impl_row!(OriginRow, Client);

/// Returns the account's origin.
pub(crate) fn load(txn: &mut Transaction<'_>) -> Result<Option<OriginRow>, TxnError> {
    txn.get(ORIGIN_KEY)
}

/// Stores the client's network as the account's origin, unless the account has an origin.
pub(crate) fn record(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    if let (None, Some(owner)) = (load(txn)?, txn.owner()) {
        let created_ms = txn.latest_date()?;
        txn.put(ORIGIN_KEY, &OriginRow { network: owner.network, created_ms });
    }
    Ok(())
}

/// Returns `true` if the account has an origin that `deletion` selects.
pub(crate) fn is_selected(
    txn: &mut Transaction<'_>,
    deletion: &Deletion,
) -> Result<bool, TxnError> {
    let (Deletion::Prune { network, first_seen_within }, Some(origin)) = (deletion, load(txn)?)
    else {
        return Ok(false);
    };
    // A date far in the future came from a wrong clock, and does not make an account new.
    let age = Duration::from_millis(txn.latest_date()?.abs_diff(origin.created_ms));
    Ok(network.contains(origin.network) && first_seen_within.is_none_or(|max_age| age < max_age))
}
