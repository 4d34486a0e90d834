//! Decides which web user receives a radio's plaintext reply. The radio sends such a reply to the
//! gateway, so the reply itself does not name a web user.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, time_until};

use crate::model::{
    blocklist::is_blocked,
    node::{NodeRow, ReplyTarget},
};

/// Time during which a radio's plaintext replies are delivered to a web user. The time starts when
/// that user's plaintext message reaches the radio.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the web user who should receive this radio's plaintext reply through `gateway`. This is
/// the user whose plaintext message last reached the radio. Returns `None` if that message used
/// another gateway.
///
/// The second value says whether the reply may be delivered. It is `false` if `REPLY_WINDOW` has
/// passed or if the radio has blocked the user.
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
