//! The suspension of an account by an operator, and the withdrawal of the traffic of a suspended or
//! deleted account.
//!
//! The suspension has its own row, which the deletion of the account leaves in place. The account
//! also keeps a row for each destination at which its traffic may still wait, and for each post
//! that a channel may still show.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use super::{
    account::{AccountMessage, AccountRow},
    channel::{ChannelMessage, POST_TTL, PostId, channel_entity},
    node::{NodeMessage, node_entity},
};
use crate::channel_catalog::ChannelNumber;

/// Key of the row that exists while the account is suspended.
pub(crate) const SUSPENSION_KEY: &str = "suspension";
/// Start of a suspended account's key in the index of accounts. The account name follows it.
pub(crate) const INDEX_PREFIX: &str = "suspended/";
/// Time for which a destination is remembered. It exceeds the 24 hours after which a message fails.
const DESTINATION_TTL: Duration = Duration::from_secs(25 * 60 * 60);
/// Number of destinations that one transaction handles. Each takes 3 of its 1,000 operations.
pub(crate) const WITHDRAWAL_BATCH_SIZE: usize = 200;

/// The time at which the account was suspended, in milliseconds since the Unix epoch.
#[derive(Serialize, Deserialize)]
struct SuspensionRow(u64);
impl_row!(SuspensionRow, Operator);

/// A place at which the account's traffic may wait for transmission. Its row key starts with `d/`.
///
/// A post has a second row, whose key starts with `d0/`, for as long as its channel stores it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Destination {
    /// The radio with this node number.
    Radio(u32),
    /// One post on the channel with this number.
    Post(u32, PostId),
}
impl_row!(Destination, ClientWithTimer);

/// Returns when the account was suspended, in milliseconds since the Unix epoch.
pub(crate) fn suspended_at_ms(txn: &mut Transaction<'_>) -> Result<Option<u64>, TxnError> {
    Ok(txn.get::<SuspensionRow>(SUSPENSION_KEY)?.map(|SuspensionRow(at_ms)| at_ms))
}

/// Returns `true` if the account is suspended.
pub(crate) fn is_suspended(txn: &mut Transaction<'_>) -> Result<bool, TxnError> {
    Ok(suspended_at_ms(txn)?.is_some())
}

/// Records that the account has passed traffic to `destination`.
pub(crate) fn record_destination(txn: &mut Transaction<'_>, destination: Destination) {
    let mut record = |key: String, ttl| {
        txn.put(&key, &destination);
        txn.set_timer(&key, ttl, &AccountMessage::ExpireRow(key.clone()));
    };
    match destination {
        Destination::Radio(number) => record(format!("d/{number:08x}"), DESTINATION_TTL),
        Destination::Post(_, id) => {
            record(format!("d/{id}"), DESTINATION_TTL);
            // The channel's retention time starts later, when the post arrives there.
            record(format!("d0/{id}"), POST_TTL + DESTINATION_TTL);
        }
    }
}

/// Suspends the account or lifts its suspension. Returns `true` if it was suspended before.
pub(crate) fn set_suspended(
    txn: &mut Transaction<'_>,
    should_suspend: bool,
) -> Result<bool, TxnError> {
    let was_suspended = is_suspended(txn)?;
    let index_key = format!("{INDEX_PREFIX}{}", txn.entity().key.as_str());
    if should_suspend && !was_suspended {
        let now_ms = txn.date()?.wall_ms();
        txn.put(SUSPENSION_KEY, &SuspensionRow(now_ms));
        txn.index(index_key);
        withdraw_traffic(txn, WITHDRAWAL_BATCH_SIZE)?;
    } else if was_suspended && !should_suspend {
        txn.delete(SUSPENSION_KEY);
        txn.unindex(index_key);
    }
    Ok(was_suspended)
}

/// Fails the waiting traffic of a suspended or deleted account at the next `limit` destinations.
/// Also erases a deleted account's posts. Messages between two entities stay in order, so the
/// request cannot overtake that traffic.
pub(crate) fn withdraw_traffic(txn: &mut Transaction<'_>, limit: usize) -> Result<(), TxnError> {
    // Only an account with a node can send, so traffic without a node is that of a deleted account.
    let is_deleted = txn.get::<AccountRow>("")?.is_none_or(|account| account.node.is_none());
    if !is_deleted && !is_suspended(txn)? {
        return Ok(());
    }
    let suspended = NodeMessage::SenderSuspended(txn.entity().key.as_str().to_owned());
    let batch = txn.scan::<Destination>("d/", if is_deleted { "d1" } else { "d0" }, limit)?;
    for (key, destination) in &batch {
        match *destination {
            Destination::Radio(number) => txn.send_to_entity(&node_entity(number), &suspended),
            Destination::Post(channel, id) => {
                let request = if is_deleted {
                    ChannelMessage::Expire(id)
                } else {
                    ChannelMessage::Timeout(id)
                };
                txn.send_to_entity(&channel_entity(ChannelNumber(channel)), &request);
            }
        }
        txn.delete(key);
        txn.cancel_timer(key);
    }
    if batch.len() == limit {
        txn.set_timer(SUSPENSION_KEY, Duration::ZERO, &AccountMessage::WithdrawTraffic);
    }
    Ok(())
}
