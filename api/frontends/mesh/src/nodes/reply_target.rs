//! Decides which web user receives a radio's plaintext reply. The radio sends such a reply to the
//! gateway, so the reply names at most the packet that it refers to.

use std::time::Duration;

use heliograph_cluster_api::entities::{Row, RowPolicy, Transaction, TxnError};
use serde::{Deserialize, Serialize};

use crate::{
    model::{
        blocklist::is_blocked,
        node::{NodeRow, ReplyTarget},
    },
    txn_helpers::{time_left, update_row},
};

/// Time during which a radio's plaintext replies are delivered to a web user. The time starts when
/// that user's plaintext message reaches the radio.
const REPLY_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);
/// Number of delivered plaintext messages whose authors are remembered. A radio receives at most 10
/// messages per hour, so this covers about `REPLY_WINDOW`.
const MAX_AUTHORS: usize = 240;
const AUTHORS_KEY: &str = "authors";

/// The packet id and author of the latest plaintext messages that reached the radio, newest first.
#[derive(Default, Serialize, Deserialize)]
struct AuthorsRow(Vec<(u32, ReplyTarget)>);
impl Row for AuthorsRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}

/// Records who wrote the plaintext message `packet_id`, which has reached the radio.
pub(super) fn remember_author(
    txn: &mut Transaction<'_>,
    packet_id: u32,
    author: &ReplyTarget,
) -> Result<(), TxnError> {
    update_row(txn, AUTHORS_KEY, |AuthorsRow(authors)| {
        authors.truncate(MAX_AUTHORS - 1);
        authors.insert(0, (packet_id, author.clone()));
    })
}

/// Returns the packet id and author of the latest plaintext messages, newest first.
pub(super) fn list_authors(txn: &mut Transaction<'_>) -> Result<Vec<(u32, ReplyTarget)>, TxnError> {
    Ok(txn.get::<AuthorsRow>(AUTHORS_KEY)?.unwrap_or_default().0)
}

/// Adds the authors of the messages that reached the radio under its old node number.
pub(super) fn add_older_authors(
    txn: &mut Transaction<'_>,
    older: Vec<(u32, ReplyTarget)>,
) -> Result<(), TxnError> {
    let authors = list_authors(txn)?.into_iter().chain(older).take(MAX_AUTHORS).collect();
    txn.put(AUTHORS_KEY, &AuthorsRow(authors));
    Ok(())
}

/// Deletes the authors of a radio whose data has expired.
pub(super) fn forget_authors(txn: &mut Transaction<'_>) {
    txn.delete(AUTHORS_KEY);
}

/// Returns the author of the plaintext message `packet_id`, if that message reached the radio.
pub(super) fn find_author(
    txn: &mut Transaction<'_>,
    packet_id: Option<u32>,
) -> Result<Option<ReplyTarget>, TxnError> {
    Ok(list_authors(txn)?.into_iter().find(|(id, _)| Some(*id) == packet_id).map(|found| found.1))
}

/// Returns the web user who should receive this radio's plaintext reply through `gateway`. This is
/// the author of the packet `reply_to`, or else the user whose plaintext message last reached the
/// radio. Returns `None` if that message used another gateway.
///
/// The second value says whether the reply may be delivered. It is `false` if `REPLY_WINDOW` has
/// passed or if the radio has blocked the user.
pub(crate) fn find_reply_target(
    txn: &mut Transaction<'_>,
    gateway: u32,
    reply_to: Option<u32>,
) -> Result<Option<(ReplyTarget, bool)>, TxnError> {
    let target = match find_author(txn, reply_to)? {
        Some(author) => Some(author),
        None => txn.get::<NodeRow>("")?.and_then(|node| node.reply_target),
    };
    check_target(txn, gateway, target)
}

/// Records that a plaintext message of `author` was transmitted to the radio.
pub(super) fn set_last_author(
    txn: &mut Transaction<'_>,
    author: ReplyTarget,
) -> Result<(), TxnError> {
    let mut node: NodeRow = txn.get("")?.unwrap_or_default();
    let other = node.last_author.take().filter(|last| last.account != author.account);
    node.other_author_ms = other.map(|other| other.at_ms).or(node.other_author_ms);
    txn.put("", &NodeRow { last_author: Some(author), ..node });
    Ok(())
}

/// Like [`find_reply_target`], for the user whose plaintext message was last transmitted to the
/// radio. That message may have arrived although its acknowledgment was lost. A reply is not
/// deliverable if it may be meant for another recent author.
pub(crate) fn find_last_author(
    txn: &mut Transaction<'_>,
    gateway: u32,
) -> Result<Option<(ReplyTarget, bool)>, TxnError> {
    let NodeRow { last_author, other_author_ms, .. } = txn.get("")?.unwrap_or_default();
    let now = txn.now()?;
    let is_ambiguous = other_author_ms.is_some_and(|at_ms| time_left(at_ms, REPLY_WINDOW, now) > 0);
    let target = check_target(txn, gateway, last_author)?;
    Ok(target.map(|(target, is_deliverable)| (target, is_deliverable && !is_ambiguous)))
}

fn check_target(
    txn: &mut Transaction<'_>,
    gateway: u32,
    target: Option<ReplyTarget>,
) -> Result<Option<(ReplyTarget, bool)>, TxnError> {
    let Some(target) = target.filter(|target| target.gateway == gateway) else {
        return Ok(None);
    };
    let is_recent = time_left(target.at_ms, REPLY_WINDOW, txn.now()?) > 0;
    let is_deliverable = is_recent && !is_blocked(txn, target.number)?;
    Ok(Some((target, is_deliverable)))
}
