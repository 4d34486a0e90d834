//! In-memory messages that have not been written as rows yet.
//!
//! Most messages are acknowledged before the next flush, so they never need a row.

use std::{
    cmp::Reverse,
    collections::{BTreeSet, VecDeque},
    ops::Bound,
    sync::OnceLock,
};

use bytes::Bytes;
use heliograph_storage::RowsWrite;

use crate::{
    machine::{
        Charge,
        rows::{KEY_ONLY, blob_bytes, layout},
    },
    model::{Blob, MailboxKey, Priority},
};

/// An accepted message that has not been written as a row yet.
#[derive(Clone, Debug)]
pub(crate) struct UnflushedMessage {
    pub(crate) priority: Priority,
    pub(crate) seq: u64,
    pub(crate) expires_ms: u64,
    /// A keyed hash of the message's recipient and message id.
    pub(crate) fingerprint: u128,
    /// The encoded message, in the form in which it will later be written as a row.
    pub(crate) value: Bytes,
    /// The blob that holds the content, if the content is too large for a row.
    pub(crate) blob: Option<Box<Blob>>,
    /// The hash under which the message counts as pending, from `MessageRow::sender_hash`.
    pub(crate) sender_hash: Option<u64>,
    /// The message's location in the deduplication table, as returned by
    /// [`super::dedup::DedupTable::insert`].
    pub(crate) dedup_location: Option<u64>,
    /// The amount that the message added to the storage ledger.
    pub(crate) charge: Option<Charge>,
}

impl UnflushedMessage {
    /// Returns the combined size of the message's row and blob, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.value.len() + self.blob.as_deref().map_or(0, blob_bytes)
    }

    fn key(&self, mailbox: &MailboxKey) -> [u8; 28] {
        layout::message(mailbox, self.priority, self.seq)
    }

    /// Returns the message's storage key in the index that lists messages by expiry time.
    fn expiry_key(&self, mailbox: &MailboxKey) -> [u8; 36] {
        layout::expiry(self.expires_ms, mailbox, self.priority, self.seq)
    }

    /// Returns the message's storage key in the index that finds messages by their id.
    fn id_key(&self, mailbox: &MailboxKey) -> [u8; 36] {
        layout::id_index(mailbox, self.fingerprint, (self.priority, self.seq))
    }
}

/// The unflushed messages of one mailbox, sorted in delivery order.
#[derive(Debug, Default)]
pub(crate) struct UnflushedMessages {
    messages: VecDeque<UnflushedMessage>,
    /// Built by the first lookup by id, because most mailboxes never get one. Without the index, a
    /// client could make the leader search thousands of messages for each request.
    ids: OnceLock<Box<IdIndex>>,
}

/// The keys that a mailbox's unflushed messages will have in the index of message ids.
#[derive(Debug)]
struct IdIndex {
    mailbox: MailboxKey,
    keys: BTreeSet<[u8; 36]>,
}

impl UnflushedMessages {
    /// Inserts a message. Panics if there is already a message with the same priority and sequence
    /// number.
    pub(crate) fn insert(&mut self, message: UnflushedMessage) {
        if let Some(ids) = self.ids.get_mut() {
            ids.keys.insert(message.id_key(&ids.mailbox));
        }
        match self.find((message.priority, message.seq)) {
            Err(index) => self.messages.insert(index, message),
            Ok(_) => unreachable!("each sequence number is assigned only once"),
        }
    }

    /// Removes and returns the message with the given priority and sequence number.
    pub(crate) fn remove(&mut self, position: (Priority, u64)) -> Option<UnflushedMessage> {
        let message = self.messages.remove(self.find(position).ok()?)?;
        if let Some(ids) = self.ids.get_mut() {
            ids.keys.remove(&message.id_key(&ids.mailbox));
        }
        Some(message)
    }

    /// Returns the message at `position`.
    pub(crate) fn get(&self, position: (Priority, u64)) -> Option<&UnflushedMessage> {
        self.find(position).ok().map(|index| &self.messages[index])
    }

    pub(crate) fn fingerprints(&self) -> impl ExactSizeIterator<Item = u128> {
        self.messages.iter().map(|message| message.fingerprint)
    }

    fn find(&self, (priority, seq): (Priority, u64)) -> Result<usize, usize> {
        self.messages.binary_search_by_key(&(Reverse(priority), seq), |message| {
            (Reverse(message.priority), message.seq)
        })
    }

    /// Writes all unflushed messages as rows.
    pub(crate) fn flush(&mut self, mailbox: &MailboxKey, target: &mut dyn RowsWrite) {
        self.ids.take();
        for message in self.messages.drain(..) {
            target.put_new(&message.key(mailbox), message.value.clone());
            target.put_new(&message.expiry_key(mailbox), KEY_ONLY);
            target.put_new(&message.id_key(mailbox), KEY_ONLY);
        }
    }

    /// Returns one mailbox's unflushed message rows with `from <= key < to`, in key order.
    pub(crate) fn message_rows(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let first = self.messages.partition_point(|message| &message.key(mailbox)[..] < from);
        let rows =
            self.messages.range(first..).map(|message| (message.key(mailbox), &message.value));
        let in_range = rows.take_while(move |(key, _)| &key[..] < to);
        in_range.map(|(key, value)| (Bytes::copy_from_slice(&key), value.clone()))
    }

    /// Returns the entries that these cached messages will have in the index of message ids. The
    /// entries have `from <= key < to`, and are in key order.
    pub(crate) fn id_index_rows(
        &self,
        mailbox: &MailboxKey,
        from: &[u8],
        to: &[u8],
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let ids = self.ids.get_or_init(|| {
            let keys = self.messages.iter().map(|message| message.id_key(mailbox)).collect();
            Box::new(IdIndex { mailbox: *mailbox, keys })
        });
        let keys = ids.keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        keys.take_while(move |key| &key[..] < to).map(|key| (Bytes::copy_from_slice(key), KEY_ONLY))
    }

    /// Returns the entries that these cached messages will have in the expiry index, in no
    /// particular order.
    pub(crate) fn expiry_rows(&self, mailbox: &MailboxKey) -> impl Iterator<Item = (Bytes, Bytes)> {
        let keys = self.messages.iter().map(|message| message.expiry_key(mailbox));
        keys.map(|key| (Bytes::copy_from_slice(&key), KEY_ONLY))
    }

    /// Returns the earliest expiry time among the cached messages that have not been written as
    /// rows yet.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        self.messages.iter().map(|message| message.expires_ms).min()
    }
}
