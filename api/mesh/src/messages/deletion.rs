//! What is forgotten of an account: single messages, talks, and all of it when it leaves.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError};
use serde::{Deserialize, Serialize};

use super::{
    conversations,
    rows::{MessageIdRow, MessageRow, MessageState},
    rules::{AccountMessage, change_key, message_key},
};
use crate::{
    accounts::rows::AccountRow,
    blocks::BLOCKED_NODES,
    nodes,
    plans::{self, grants::PLAN_EXPIRY_TIMER, quota::ALLOWED_NODES},
    push, webhooks,
};

/// Messages that go at a time: each is five parts of a change.
const DELETE_BATCH_SIZE: usize = 150;

/// What became of a message that somebody wants deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeleteOutcome {
    /// It is gone.
    #[serde(rename = "Done")]
    Deleted,
    /// It waits for a gateway: if none comes it is given back.
    #[serde(rename = "Waits")]
    StillQueued,
    /// There is none of this id.
    #[serde(rename = "Missing")]
    NotFound,
}

/// Forgets the account with all that it has. Its messages go some at a time.
pub(crate) fn delete_account(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let account: AccountRow = txn.get("")?.unwrap_or_default();
    if let Some(node) = &account.node {
        txn.send_to_entity(&nodes::node_entity(node.number), &nodes::NodeMessage::AccountDeleted);
    }
    for set in [BLOCKED_NODES, ALLOWED_NODES] {
        for number in set.list(txn)? {
            set.remove(txn, number);
        }
    }
    plans::members::remove_all(txn)?;
    webhooks::rules::remove_all(txn)?;
    txn.delete(push::SUBSCRIPTION_KEY);
    txn.cancel_timer(PLAN_EXPIRY_TIMER);
    // Whoever comes back goes on with the numbers, and with the month.
    let AccountRow { last_change_seq, usage, .. } = account;
    txn.put("", &AccountRow { last_change_seq, usage, ..AccountRow::default() });
    sweep_messages(txn, account.last_change_seq)
}

/// Forgets messages whose last change was up to this one.
pub(super) fn sweep_messages(txn: &mut Transaction<'_>, until_seq: u64) -> Result<(), TxnError> {
    let batch =
        txn.scan::<MessageIdRow>("c/", change_key(until_seq.saturating_add(1)), DELETE_BATCH_SIZE)?;
    for (key, MessageIdRow(id)) in &batch {
        if let Some(row) = txn.get::<MessageRow>(message_key(id))? {
            conversations::remove_message(txn, &row)?;
        }
        txn.delete(key);
        txn.delete(message_key(id));
        txn.cancel_timer(message_key(id));
    }
    if batch.len() == DELETE_BATCH_SIZE {
        txn.set_timer("sweep", Duration::ZERO, &AccountMessage::SweepMessages(until_seq));
    } else if let Some(account) =
        txn.get::<AccountRow>("")?.filter(|account| account.node.is_none())
    {
        match account.usage.period_end_ms().saturating_sub(txn.now()?) {
            // Nobody has come back.
            0 => txn.delete(""),
            remaining_ms => txn.set_timer(
                "sweep",
                Duration::from_millis(remaining_ms),
                &AccountMessage::SweepMessages(until_seq),
            ),
        }
    }
    Ok(())
}

/// Forgets a message.
pub(super) fn remove_message(txn: &mut Transaction<'_>, id: &str) -> Result<(), TxnError> {
    let mut account: AccountRow = txn.get("")?.unwrap_or_default();
    let Some(row) = txn.get::<MessageRow>(message_key(id))? else { return Ok(()) };
    conversations::remove_message(txn, &row)?;
    txn.delete(change_key(row.change_seq));
    txn.delete(message_key(id));
    account.message_count = account.message_count.saturating_sub(1);
    txn.put("", &account);
    Ok(())
}

/// Deletes a message for whose it is.
pub(crate) fn delete_message(
    txn: &mut Transaction<'_>,
    id: &str,
) -> Result<DeleteOutcome, TxnError> {
    let Some(row) = txn.get::<MessageRow>(message_key(id))? else {
        return Ok(DeleteOutcome::NotFound);
    };
    if is_queued(&row) {
        return Ok(DeleteOutcome::StillQueued);
    }
    txn.cancel_timer(message_key(id));
    remove_message(txn, id)?;
    Ok(DeleteOutcome::Deleted)
}

/// Deletes what was said with a radio before the message of this number, some at a time, but for what waits.
pub(crate) fn delete_conversation(
    txn: &mut Transaction<'_>,
    node: u32,
    before_seq: u64,
) -> Result<(), TxnError> {
    let batch = conversations::list_messages(txn, node, before_seq, DELETE_BATCH_SIZE)?;
    for (id, _) in &batch {
        delete_message(txn, id)?;
    }
    if let Some((_, last)) = batch.last().filter(|_| batch.len() == DELETE_BATCH_SIZE) {
        txn.set_timer(
            format!("e/{node:08x}"),
            Duration::ZERO,
            &AccountMessage::DeleteConversation(node, last.created_seq),
        );
    }
    Ok(())
}

/// Whether a message may still be given back to its month.
fn is_queued(row: &MessageRow) -> bool {
    matches!(row.state(), MessageState::Pending | MessageState::Queued)
}
