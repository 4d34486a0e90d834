//! Decides which web user receives a radio's plaintext reply. The radio sends such a reply to the
//! gateway, so the reply itself does not name a web user.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, time_until};

use crate::model::{
    blocklist::is_blocked,
    node::{NodeRow, ReplyTarget},
};

/// How long after a web user's plaintext message reached a radio the radio's plaintext replies are
/// delivered to that user.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the web user whose plaintext message last reached this radio, if that message went
/// through `gateway`. Also returns whether a reply should be delivered to the user. That value is
/// `false` if `REPLY_WINDOW` has passed or if the radio has blocked the user.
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
