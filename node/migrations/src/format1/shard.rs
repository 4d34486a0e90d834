//! The state of the conversion of one shard, which reads each row once, in the order of the keys.
//!
//! A row that depends on an earlier row finds it in the [`Output`]. The few facts that come from
//! later rows or from other shards are collected beforehand, by the survey.

use std::collections::BTreeMap;

use bytes::Bytes;
use rmpv::Value;

use super::{clock::Clock, ledger::Ledger, output::Output};

/// A shard that is being converted.
pub(super) struct Shard<'a> {
    pub(super) output: Output,
    pub(super) clock: &'a Clock,
    /// The owner of a plan, by the name of each account that a queued message adds to the plan.
    pub(super) new_members: &'a BTreeMap<Vec<u8>, String>,
    pub(super) ledger: Ledger,
    /// The mailbox whose messages are being read.
    pub(super) mailbox: Option<OpenMailbox>,
    /// The key and value of the last entity's head, which exists only with a data row.
    pub(super) head: Option<(Vec<u8>, Bytes)>,
    pub(super) counts: Counts,
}

/// A mailbox row, whose totals are recomputed because its messages change their size.
pub(super) struct OpenMailbox {
    pub(super) key: Vec<u8>,
    /// queues, bytes, total_accepted, and optionally senders and retained
    pub(super) row: Value,
    pub(super) bytes: u64,
    pub(super) retained_bytes: u64,
    /// The number and size of each sender's messages, and whether the sender is a new device.
    pub(super) senders: BTreeMap<u64, (u64, u64, bool)>,
}

/// The numbers of converted rows that the shard keeps count of.
#[derive(Default)]
pub(super) struct Counts {
    pub(super) inbox_messages: u64,
    pub(super) idempotency_keys: u64,
    /// The messages that their handler rejected, and all other dead letters.
    pub(super) dead_letters: [u64; 2],
}

/// The result of converting an entity's data row or message.
pub(super) enum Change {
    /// The value is the same in format 2.
    Keep,
    Replace(Bytes),
    /// Format 2 has no such value, or the value was stored under another key.
    Remove,
}
