//! Read-ahead buffer for one priority of a mailbox.
//!
//! The buffer holds messages only until they are pushed or flow control stops them. No budget counts
//! this memory, so a connection that does not read must not be able to keep it in use.

use std::{collections::VecDeque, sync::Arc};

use super::QueuePage;
use crate::{
    machine::{Gap, RemovalReason},
    model::{Message, Priority},
};

/// Maximum number of removals tracked during a read. Above this limit, the read is discarded and
/// repeated. 1,024 covers a few full acknowledgement batches.
const MAX_REMOVALS_PER_READ: usize = 1024;

#[derive(Debug)]
enum Entry {
    Message(Arc<Message>),
    Skip(Gap),
}

impl Entry {
    fn first_seq(&self) -> u64 {
        match self {
            Self::Message(message) => message.seq,
            Self::Skip(gap) => gap.from,
        }
    }
}

/// A storage read that has been requested but has not completed.
#[derive(Debug)]
struct PendingRead {
    read_id: u64,
    from: u64,
    /// The messages that were removed from the mailbox after this storage read was requested. The
    /// result of the read may still contain these messages.
    removed: Vec<(u64, RemovalReason)>,
}

/// What comes next in the read-ahead buffer for one message priority.
#[derive(Debug)]
pub(super) enum QueueHead<'a> {
    /// No message is ready to be pushed.
    Empty,
    /// The read-ahead buffer is empty, and a read from storage is in progress.
    ReadPending,
    /// The read-ahead buffer is empty, so more messages must be read from storage.
    NeedsRead,
    /// A range of sequence numbers that will never be delivered.
    Skip(Gap),
    /// A message that is ready to be pushed.
    Message(&'a Arc<Message>),
}

/// A read-ahead buffer for one priority of a mailbox. It holds the next messages for the connection
/// that receives messages, and the ranges of sequence numbers that will never be delivered.
#[derive(Debug)]
pub(super) struct PriorityQueue {
    /// The sequence number that the next accepted message will get.
    tail: u64,
    /// The sequence number at which the next storage read starts. All lower numbers that still need
    /// to be delivered are already in `buffer`.
    buffered_until: u64,
    buffer: VecDeque<Entry>,
    /// The size of the next message if [`PriorityQueue::rewind`] has discarded it, and otherwise 0.
    /// Reading again is useless until the message fits in the connection's window.
    pub(super) next_bytes: usize,
    pending_read: Option<PendingRead>,
}

impl PriorityQueue {
    pub(super) fn new(tail: u64) -> Self {
        Self {
            tail,
            buffered_until: tail,
            buffer: VecDeque::new(),
            next_bytes: 0,
            pending_read: None,
        }
    }

    /// Returns the sequence number that the next accepted message will get.
    pub(super) fn tail(&self) -> u64 {
        self.tail
    }

    /// Returns `true` if this priority has no messages to deliver: the read-ahead buffer is empty,
    /// no storage read is in progress, and storage has no unread messages.
    pub(super) fn is_idle(&self) -> bool {
        self.buffer.is_empty() && self.pending_read.is_none() && self.buffered_until == self.tail
    }

    /// Clears the read-ahead buffer, so that reading from storage starts again at sequence number
    /// `next_seq`.
    ///
    /// Pass `None` if no connection is subscribed. Reading then starts at the sequence number that
    /// the next new message will get.
    pub(super) fn restart(&mut self, next_seq: Option<u64>) {
        self.buffer.clear();
        self.next_bytes = 0;
        self.pending_read = None;
        self.buffered_until = next_seq.unwrap_or(self.tail);
    }

    /// Frees the buffered entries. A later read from storage returns them again.
    pub(super) fn rewind(&mut self) {
        if let Some(entry) = self.buffer.front() {
            self.buffered_until = entry.first_seq();
            if let Entry::Message(message) = entry {
                self.next_bytes = message.content_bytes();
            }
        }
        self.buffer.clear();
        self.buffer.shrink_to(4); // The smallest allocation stays, for the next live message.
    }

    pub(super) fn is_reading(&self) -> bool {
        self.pending_read.is_some()
    }

    pub(super) fn on_enqueued(&mut self, message: Arc<Message>) {
        let seq = message.seq;
        if seq < self.tail {
            // Ignore this notification about a new message, because a read from storage has already
            // returned the message.
            return;
        }
        let is_contiguous = self.buffered_until == seq && self.pending_read.is_none();
        self.tail = seq + 1;
        if is_contiguous && self.buffer.is_empty() {
            self.buffered_until = self.tail;
            self.buffer.push_back(Entry::Message(message));
        }
    }

    /// Removes the message with sequence number `seq` from the read-ahead buffer. If a storage read
    /// is in progress, remembers to remove the message from the result of that read too.
    pub(super) fn on_removed(&mut self, seq: u64, reason: RemovalReason) {
        self.remove_buffered(seq, reason);
        if let Some(pending_read) = &mut self.pending_read {
            pending_read.removed.push((seq, reason));
            if pending_read.removed.len() > MAX_REMOVALS_PER_READ {
                self.pending_read = None;
            }
        }
    }

    fn remove_buffered(&mut self, seq: u64, reason: RemovalReason) {
        if let Ok(index) = self.buffer.binary_search_by_key(&seq, Entry::first_seq)
            && let Entry::Message(_) = self.buffer[index]
        {
            self.buffer.remove(index);
            if reason.skip_reason().is_some() {
                self.buffer.insert(index, Entry::Skip(Gap { from: seq, to: seq, reason }));
            }
        }
    }

    /// Returns the priority and sequence number of the message at the front of the read-ahead
    /// buffer, even if that message has expired.
    pub(super) fn front(&self) -> Option<(Priority, u64)> {
        match self.buffer.front() {
            Some(Entry::Message(message)) => Some(message.position()),
            _ => None,
        }
    }

    pub(super) fn peek(&self, now_ms: u64) -> QueueHead<'_> {
        match self.buffer.front() {
            Some(Entry::Skip(gap)) => QueueHead::Skip(*gap),
            // Do not push an expired message. Later messages of this priority wait until an
            // `Expire` command removes it.
            Some(Entry::Message(message)) if message.expires_ms <= now_ms => QueueHead::Empty,
            Some(Entry::Message(message)) => QueueHead::Message(message),
            None if self.buffered_until >= self.tail => QueueHead::Empty,
            None if self.pending_read.is_some() => QueueHead::ReadPending,
            None => QueueHead::NeedsRead,
        }
    }

    /// Removes the first entry of the read-ahead buffer, which is the entry that
    /// [`PriorityQueue::peek`] returned.
    pub(super) fn pop(&mut self) {
        self.buffer.pop_front();
    }

    /// Records that a read from storage has started. Returns the sequence number of the first
    /// message to read.
    pub(super) fn start_read(&mut self, read_id: u64) -> u64 {
        self.next_bytes = 0;
        self.pending_read =
            Some(PendingRead { read_id, from: self.buffered_until, removed: Vec::new() });
        self.buffered_until
    }

    pub(super) fn is_current_read(&self, read_id: u64) -> bool {
        self.pending_read.as_ref().is_some_and(|pending_read| pending_read.read_id == read_id)
    }

    /// Adds the result of the completed storage read to the read-ahead buffer.
    pub(super) fn on_read_completed(&mut self, page: QueuePage) {
        let Some(pending_read) = self.pending_read.take() else { return };
        assert_eq!(
            pending_read.from, page.from,
            "the result of a storage read should start at the requested sequence number"
        );
        let mut gaps = page.gaps.into_iter().peekable();
        for item in page.items {
            while let Some(gap) = gaps.next_if(|gap| gap.from < item.seq) {
                self.buffer.push_back(Entry::Skip(gap));
            }
            self.buffer.push_back(Entry::Message(item));
        }
        for gap in gaps {
            self.buffer.push_back(Entry::Skip(gap));
        }
        self.buffered_until = page.end;
        // The storage read may have returned new messages before their `Enqueued` events arrived.
        // Advance `tail` past these messages, so that the late events are ignored and no message is
        // added twice.
        self.tail = self.tail.max(page.end);
        for (seq, reason) in pending_read.removed {
            self.remove_buffered(seq, reason);
        }
    }
}
