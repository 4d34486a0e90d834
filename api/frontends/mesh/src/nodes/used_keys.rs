//! Keeps the blocks of the keys that web users write to.
//!
//! Forged keys can push any key that is not pinned out of the radio's list of announced keys. A key
//! that a user has written to therefore has a copy of its blocks in a row of its own. The rate limit
//! on messages to a radio also limits the number of these rows.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use crate::model::{node::NodeMessage, radio_keys::AnnouncedKey};

/// Time after the last message at which the row of a key without blocks is deleted. It equals the
/// time for which a silent radio is kept.
const USED_KEY_TTL: Duration = Duration::from_secs(31 * 24 * 60 * 60);

#[derive(Serialize, Deserialize)]
struct UsedKeyRow(AnnouncedKey);
impl_row!(UsedKeyRow, Client);

/// Returns the row's key, which is also the name of its timer.
fn row_key(key: [u8; 32]) -> String {
    format!("used-key/{}", hex::encode(key))
}

/// Returns the stored copy of a key's entry, if a web user has written to that key.
pub(super) fn load(
    txn: &mut Transaction<'_>,
    key: [u8; 32],
) -> Result<Option<AnnouncedKey>, TxnError> {
    Ok(txn.get(row_key(key))?.map(|UsedKeyRow(entry)| entry))
}

/// Stores a copy of `entry`.
pub(super) fn store(txn: &mut Transaction<'_>, entry: &AnnouncedKey) {
    txn.put(row_key(entry.key), &UsedKeyRow(entry.clone()));
    txn.set_timer(row_key(entry.key), USED_KEY_TTL, &NodeMessage::ExpireUsedKey(entry.key));
}

/// Deletes the copy, unless it holds a block.
pub(super) fn expire(txn: &mut Transaction<'_>, key: [u8; 32]) -> Result<(), TxnError> {
    if load(txn, key)?.is_some_and(|entry| entry.blocked.is_empty()) {
        txn.delete(row_key(key));
    }
    Ok(())
}
