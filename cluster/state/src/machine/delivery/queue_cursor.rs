//! The position up to which one priority of a mailbox has been delivered.
//!
//! The cursor buffers messages only while one event is handled. No budget counts this memory, so a
//! connection that does not read must not be able to keep it in use.

use std::{collections::VecDeque, sync::Arc};

use super::QueuePage;
use crate::{
    machine::Gap,
    model::{Message, Priority},
};

#[derive(Debug)]
enum Entry {
    Message(Arc<Message>),
    Skip(Gap),
}

/// The next step for one message priority.
#[derive(Debug)]
pub(super) enum QueueHead<'a> {
    /// No message is ready to be pushed.
    Empty,
    /// The next messages must be read from storage.
    NeedsRead,
    /// A range of sequence numbers that will never be delivered.
    Skip(Gap),
    /// A message that is ready to be pushed.
    Message(&'a Arc<Message>),
}

/// The delivery position in one priority of a mailbox, for the connection that receives messages.
#[derive(Debug)]
pub(super) struct QueueCursor {
    /// The sequence number that the next accepted message will get.
    tail: u64,
    /// The sequence number at which the next storage read starts. All lower numbers that still need
    /// to be delivered are already in `buffer`.
    buffered_until: u64,
    buffer: VecDeque<Entry>,
    /// The size of the next message if [`QueueCursor::rewind`] has discarded it, and otherwise 0.
    /// Reading again is useless until the message fits in the connection's window.
    pub(super) next_bytes: usize,
}

impl QueueCursor {
    pub(super) fn new(tail: u64) -> Self {
        Self { tail, buffered_until: tail, buffer: VecDeque::new(), next_bytes: 0 }
    }

    /// Returns the sequence number that the next accepted message will get.
    pub(super) fn tail(&self) -> u64 {
        self.tail
    }

    /// Returns `true` if this priority has no messages to deliver.
    pub(super) fn is_idle(&self) -> bool {
        self.buffered_until == self.tail
    }

    /// Moves the cursor to the sequence number `next_seq`.
    ///
    /// Pass `None` if no connection is subscribed. Reading then starts at the sequence number that
    /// the next new message will get.
    pub(super) fn restart(&mut self, next_seq: Option<u64>) {
        self.next_bytes = 0;
        self.buffered_until = next_seq.unwrap_or(self.tail);
    }

    /// Frees the buffered entries. A later read from storage returns them again.
    pub(super) fn rewind(&mut self) {
        match self.buffer.front() {
            Some(Entry::Message(message)) => {
                self.buffered_until = message.seq;
                self.next_bytes = message.content_bytes();
            }
            Some(Entry::Skip(gap)) => self.buffered_until = gap.from,
            None => {}
        }
        self.buffer.clear();
        self.buffer.shrink_to(4); // The smallest allocation stays, for the next live message.
    }

    pub(super) fn on_enqueued(&mut self, message: Arc<Message>) {
        let seq = message.seq;
        if seq < self.tail {
            // Ignore this notification about a new message, because a read from storage has already
            // returned the message.
            return;
        }
        self.tail = seq + 1;
        if self.buffered_until == seq {
            self.buffered_until = self.tail;
            self.buffer.push_back(Entry::Message(message));
        }
    }

    /// Returns the position of the first buffered message, even if that message has expired.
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
            None => QueueHead::NeedsRead,
        }
    }

    /// Removes the entry that [`QueueCursor::peek`] returned.
    pub(super) fn pop(&mut self) {
        self.buffer.pop_front();
    }

    /// Returns the sequence number at which the next read from storage starts.
    pub(super) fn read_from(&self) -> u64 {
        self.buffered_until
    }

    /// Buffers the result of a storage read.
    pub(super) fn on_read_completed(&mut self, page: QueuePage) {
        assert_eq!(
            self.buffered_until, page.from,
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
        self.next_bytes = 0;
        // The storage read may have returned new messages before their `Enqueued` events arrived.
        // Advance `tail` past these messages, so that the late events are ignored and no message is
        // added twice.
        self.tail = self.tail.max(page.end);
    }
}
