//! Routes plaintext replies. A radio addresses them to the gateway and cannot name a web user.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, time_until};

use crate::model::{
    blocklist::is_blocked,
    node::{NodeRow, ReplyTarget},
};

/// Time after a plaintext delivery in which the radio's replies go to that message's sender.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the web user that a radio replies to through `gateway`, and whether to deliver the
/// reply. Replies are not delivered after the reply window or to a blocked user.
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
