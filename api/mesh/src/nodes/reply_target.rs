//! Whom a radio means that writes to a gateway: it cannot name a web user there.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, time_until};

use super::rows::{NodeRow, ReplyTarget};
use crate::blocks::is_blocked;

/// How long a radio's words to a gateway are for who wrote to it there.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Whom a radio means that writes to this gateway, and whether they are to read it: it may be long ago, or the radio's
/// owner wants nothing more of them.
pub(crate) fn find_reply_target(
    txn: &mut Transaction<'_>,
    gateway: u32,
) -> Result<Option<(ReplyTarget, bool)>, TxnError> {
    let target = txn.get::<NodeRow>("")?.and_then(|node| node.reply_target);
    let Some(target) = target.filter(|target| target.gateway == gateway) else {
        return Ok(None);
    };
    let is_recent =
        time_until(target.at_ms + REPLY_WINDOW.as_millis() as u64, txn.now()?, REPLY_WINDOW) > 0;
    let is_deliverable = is_recent && !is_blocked(txn, target.number)?;
    Ok(Some((target, is_deliverable)))
}
