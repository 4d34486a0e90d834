//! Applies the priorities of messages to a gateway's queue.
//!
//! Senders normally take turns. A `high` or `urgent` message may go ahead of its turn, but never
//! twice in a row, so every sender keeps at least half of its share. A `low` message lets all
//! others go first for a limited time. Priorities never add to the airtime budget.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{Transaction, TxnError, impl_row},
    model::Priority,
};
use serde::{Deserialize, Serialize};

use crate::model::gateway::TransmitJob;

/// Time after which a `low` message counts as `normal`, so that a busy gateway still transmits it.
pub(super) const MAX_DEFERRAL: Duration = Duration::from_secs(30 * 60);

/// A queued message with its row key.
type QueuedJob = (Bytes, TransmitJob);

/// The state of the turns that `high` and `urgent` messages take ahead of the regular order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ExpressTurnRow {
    /// Node number of the web user who last went ahead. These users also take turns.
    last_sender: u32,
    /// Whether the gateway's last message went ahead, so that a regular turn is next.
    is_used: bool,
}
impl_row!(ExpressTurnRow, Client);

impl ExpressTurnRow {
    const KEY: &str = "express";
}

/// A gateway's queued messages, grouped by when they are transmitted.
pub(super) struct PrioritizedJobs {
    /// The message that goes ahead of the regular order, if any.
    pub(super) express: Option<QueuedJob>,
    /// The messages whose senders take turns, highest priority first.
    pub(super) regular: Vec<QueuedJob>,
    /// The messages that wait until the others are transmitted.
    pub(super) deferred: Vec<QueuedJob>,
}

/// Groups `jobs`, which must be sorted oldest first. `is_overdue` returns `true` for the row key of
/// a message that has been queued for [`MAX_DEFERRAL`].
pub(super) fn prioritize(
    txn: &mut Transaction<'_>,
    jobs: impl Iterator<Item = QueuedJob>,
    is_overdue: impl Fn(&[u8]) -> bool,
) -> Result<PrioritizedJobs, TxnError> {
    let (deferred, mut regular): (Vec<_>, Vec<_>) =
        jobs.partition(|(key, job)| job.options.priority == Priority::Low && !is_overdue(key));
    regular.sort_by_key(|(_, job)| Reverse(job.options.priority.max(Priority::Normal)));
    let turn: ExpressTurnRow = txn.get(ExpressTurnRow::KEY)?.unwrap_or_default();
    let candidates = regular.iter().enumerate().filter(|(_, (_, job))| is_express(job, turn));
    let express = candidates.min_by_key(|(_, (_, job))| {
        let distance = job.sender.number.wrapping_sub(turn.last_sender).wrapping_sub(1);
        (Reverse(job.options.priority), distance)
    });
    let express = express.map(|(index, _)| index).map(|index| regular.remove(index));
    Ok(PrioritizedJobs { express, regular, deferred })
}

/// Records that the gateway has transmitted `job`. Returns `true` if the job went ahead of the
/// regular order, so that it did not use its sender's regular turn.
pub(super) fn record_turn(txn: &mut Transaction<'_>, job: &TransmitJob) -> Result<bool, TxnError> {
    let turn: ExpressTurnRow = txn.get(ExpressTurnRow::KEY)?.unwrap_or_default();
    let is_used = is_express(job, turn);
    if is_used != turn.is_used {
        let last_sender = if is_used { job.sender.number } else { turn.last_sender };
        txn.put(ExpressTurnRow::KEY, &ExpressTurnRow { last_sender, is_used });
    }
    Ok(is_used)
}

fn is_express(job: &TransmitJob, turn: ExpressTurnRow) -> bool {
    job.options.priority > Priority::Normal && !turn.is_used
}
