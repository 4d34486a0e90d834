//! Index that groups an account's messages into conversations, one per radio.
//!
//! The row `p/{node}` holds the number of messages in a conversation. Each row
//! `t/{node}{inverted sequence number}` holds the id of one message. The sequence number is
//! inverted so that a scan returns the newest message first.

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row};
use serde::{Deserialize, Serialize};

use crate::{
    model::{
        message::{MessageIdRow, MessageRow, get_indexed_messages},
        node_set::parse_hex_number,
    },
    radio_numbers::RadioNumbers,
    txn_helpers::{put_or_delete, update_row},
};

/// Maximum number of conversations in an account's list of recent conversations. A client can still
/// fetch an older conversation by the radio's node id.
const MAX_LISTED_CONVERSATIONS: usize = 100;

/// Stored summary of the messages that an account has exchanged with one radio.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ConversationRow {
    message_count: u32,
    /// The `created_seq` of the message that was last added to the conversation. Used to list the
    /// most recent conversations first.
    last_seq: u64,
}
impl_row!(ConversationRow, Client);

fn conversation_key(node: u32) -> String {
    format!("p/{node:08x}")
}

fn entry_key(node: u32, seq: u64) -> String {
    format!("t/{node:08x}{:016x}", u64::MAX - seq)
}

/// Adds a message to the index of the account's conversation with the radio. The index is ordered
/// by the messages' `created_seq`.
pub(super) fn add_message(
    txn: &mut Transaction<'_>,
    id: &str,
    row: &MessageRow,
) -> Result<(), TxnError> {
    txn.put(entry_key(row.node, row.created_seq), &MessageIdRow(id.to_owned()));
    update_row(txn, &conversation_key(row.node), |conversation: &mut ConversationRow| {
        conversation.message_count += 1;
        conversation.last_seq = row.created_seq;
    })
}

/// Removes a message from its conversation.
pub(super) fn remove_message(txn: &mut Transaction<'_>, row: &MessageRow) -> Result<(), TxnError> {
    txn.delete(entry_key(row.node, row.created_seq));
    let key = conversation_key(row.node);
    let existing = txn.get::<ConversationRow>(&key)?.filter(|it| it.message_count > 1);
    let reduced = existing.map(|it| ConversationRow { message_count: it.message_count - 1, ..it });
    put_or_delete(txn, &key, reduced);
    Ok(())
}

/// Summary of a conversation with one radio, as (number of messages, (id of the newest message,
/// newest message)).
pub(super) type ConversationSummary = (u32, (String, MessageRow));

/// Returns summaries of the account's most recent conversations with radios, newest first.
pub(super) fn list_recent(txn: &mut Transaction<'_>) -> Result<Vec<ConversationSummary>, TxnError> {
    let mut conversations = txn.scan::<ConversationRow>("p/", "p0", usize::MAX)?;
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

/// Like [`list_messages`], for all node numbers of a radio.
pub(super) fn list_messages_of_radio(
    txn: &mut Transaction<'_>,
    radio: RadioNumbers,
    before_seq: u64,
    limit: usize,
) -> Result<Vec<(String, MessageRow)>, TxnError> {
    let mut messages = Vec::new();
    for node in radio.all() {
        messages.extend(list_messages(txn, node, before_seq, limit)?);
    }
    messages.sort_by_key(|(_, row)| std::cmp::Reverse(row.created_seq));
    messages.truncate(limit);
    Ok(messages)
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
    get_indexed_messages(txn, entries)
}
