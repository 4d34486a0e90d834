//! Remembers the hop limit of the text that a radio last acknowledged.
//!
//! The radio repeats its acknowledgment until the relay acknowledges it in turn. That response
//! needs the text's hop limit, although the text's delivery is already finished.

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

/// The sender's node number, the packet id and the hop limit of the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct AcknowledgedTextRow(u32, u32, u8);
impl_row!(AcknowledgedTextRow, Client);

const KEY: &str = "acknowledged";

/// Records that the radio has acknowledged the packet `packet_id` of `sender`.
pub(super) fn record(txn: &mut Transaction<'_>, (sender, packet_id): (u32, u32), hop_limit: u8) {
    txn.put(KEY, &AcknowledgedTextRow(sender, packet_id, hop_limit));
}

/// Deletes the record, when the radio's data expires.
pub(super) fn forget(txn: &mut Transaction<'_>) {
    txn.delete(KEY);
}

/// Returns the hop limit of the packet `packet_id` of `sender`, if the radio acknowledged it last.
pub(crate) fn hop_limit(
    txn: &mut Transaction<'_>,
    (sender, packet_id): (u32, u32),
) -> Result<Option<u8>, TxnError> {
    let row = txn.get::<AcknowledgedTextRow>(KEY)?;
    Ok(row.filter(|row| (row.0, row.1) == (sender, packet_id)).map(|row| row.2))
}
