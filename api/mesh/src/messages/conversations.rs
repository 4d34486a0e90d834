//! Index of an account's messages by radio.
//!
//! `p/{node}` holds a conversation's message count. `t/{node}{inverted sequence number}` holds its
//! message ids, so that scans return the newest first.

use heliograph_cluster_api::entities::{Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

use crate::model::{
    message::{MAX_MESSAGES, MessageIdRow, MessageRow, get_message},
    node_set::parse_hex_number,
};

/// Maximum number of recent conversations listed. Older ones can still be fetched by node id.
const MAX_LISTED_CONVERSATIONS: usize = 100;

/// Summary of the conversation with one radio.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConversationRow {
    message_count: u32,
    /// Sequence number of the newest message.
    last_seq: u64,
}
impl Row for ConversationRow {}

fn conversation_key(node: u32) -> String {
    format!("p/{node:08x}")
}

fn entry_key(node: u32, seq: u64) -> String {
    format!("t/{node:08x}{:016x}", u64::MAX - seq)
}

/// Adds a message to its conversation, indexed by its `created_seq`.
pub(super) fn add_message(
    txn: &mut Transaction<'_>,
    id: &str,
    row: &MessageRow,
) -> Result<(), TxnError> {
    let existing: ConversationRow = txn.get(conversation_key(row.node))?.unwrap_or_default();
    txn.put(
        conversation_key(row.node),
        &ConversationRow { message_count: existing.message_count + 1, last_seq: row.created_seq },
    );
    txn.put(entry_key(row.node, row.created_seq), &MessageIdRow(id.to_owned()));
    Ok(())
}

/// Removes a message from its conversation.
pub(super) fn remove_message(txn: &mut Transaction<'_>, row: &MessageRow) -> Result<(), TxnError> {
    txn.delete(entry_key(row.node, row.created_seq));
    match txn.get::<ConversationRow>(conversation_key(row.node))? {
        Some(existing) if existing.message_count > 1 => {
            txn.put(
                conversation_key(row.node),
                &ConversationRow { message_count: existing.message_count - 1, ..existing },
            );
        }
        _ => txn.delete(conversation_key(row.node)),
    }
    Ok(())
}

/// A conversation's message count and its newest message with that message's id.
pub(super) type ConversationSummary = (u32, (String, MessageRow));

/// Returns the most recent conversations, newest first.
pub(super) fn list_recent(txn: &mut Transaction<'_>) -> Result<Vec<ConversationSummary>, TxnError> {
    let mut conversations = txn.scan::<ConversationRow>("p/", "p0", MAX_MESSAGES as usize)?;
    conversations.sort_by_key(|(_, conversation)| std::cmp::Reverse(conversation.last_seq));
    let mut summaries = Vec::new();
    for (key, conversation) in conversations.into_iter().take(MAX_LISTED_CONVERSATIONS) {
        let node = parse_hex_number(&key[2..]).unwrap_or_default();
        if let Some(last) = list_messages(txn, node, u64::MAX, 1)?.pop() {
            summaries.push((conversation.message_count, last));
        }
    }
    Ok(summaries)
}

/// Returns the messages exchanged with a radio before `before_seq`, newest first.
pub(super) fn list_messages(
    txn: &mut Transaction<'_>,
    node: u32,
    before_seq: u64,
    limit: usize,
) -> Result<Vec<(String, MessageRow)>, TxnError> {
    let start = entry_key(node, before_seq.saturating_sub(1));
    let entries = txn.scan::<MessageIdRow>(start, format!("t/{node:08x}~"), limit)?;
    let mut messages = Vec::with_capacity(entries.len());
    for (_, MessageIdRow(id)) in entries {
        if let Some(row) = get_message(txn, &id)? {
            messages.push((id, row));
        }
    }
    Ok(messages)
}
