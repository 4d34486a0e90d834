//! One priority of a mailbox, as read ahead for the active subscription.

use std::{collections::VecDeque, sync::Arc};

use super::{DeliveryLimits, QueuePage};
use crate::{
    machine::{Gap, RemovalReason},
    model::{Message, Priority},
};

/// Removals remembered while a read is under way; past it the read's answer is thrown away and
/// asked for again. 1,024: a few full acknowledgements.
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

/// A read under way.
#[derive(Debug)]
struct PendingRead {
    read_id: u64,
    from: u64,
    /// What left since it was asked for; the answer may not know.
    removed: Vec<(u64, RemovalReason)>,
}

/// What a lane has next.
#[derive(Debug)]
pub(super) enum QueueHead<'a> {
    /// Nothing, or nothing that may be pushed yet.
    Empty,
    /// An answer is on its way.
    ReadPending,
    /// Rows have to be read.
    NeedsRead,
    /// Numbers that will never come.
    Skip(Gap),
    /// A message that may be pushed.
    Message(&'a Arc<Message>),
}

/// See the module.
#[derive(Debug)]
pub(super) struct PriorityQueue {
    /// The number the next message to be accepted gets.
    tail: u64,
    /// `buffer` tells all there is below this number; the rows are read from here.
    buffered_until: u64,
    buffer: VecDeque<Entry>,
    /// Bytes of contents in `buffer`.
    bytes: usize,
    pending_read: Option<PendingRead>,
}

impl PriorityQueue {
    pub(super) fn new(tail: u64) -> Self {
        Self { tail, buffered_until: tail, buffer: VecDeque::new(), bytes: 0, pending_read: None }
    }

    /// The number the next message to be accepted gets.
    pub(super) fn tail(&self) -> u64 {
        self.tail
    }

    /// Whether nothing is buffered, awaited or left to read.
    pub(super) fn is_idle(&self) -> bool {
        self.buffer.is_empty() && self.pending_read.is_none() && self.buffered_until == self.tail
    }

    /// Starts anew at `next`, or rests where there is no active subscription.
    pub(super) fn restart(&mut self, next_seq: Option<u64>) {
        self.buffer.clear();
        self.bytes = 0;
        self.pending_read = None;
        self.buffered_until = next_seq.unwrap_or(self.tail);
    }

    pub(super) fn on_enqueued(&mut self, message: Arc<Message>, limits: &DeliveryLimits) {
        let seq = message.seq;
        if seq < self.tail {
            // The rows that told of it were read ahead of this event.
            return;
        }
        let is_contiguous = self.buffered_until == seq && self.pending_read.is_none();
        self.tail = seq + 1;
        let has_capacity =
            self.buffer.len() < limits.max_read_messages && self.bytes < limits.max_read_bytes;
        if is_contiguous && has_capacity {
            self.buffered_until = self.tail;
            self.push(Entry::Message(message));
        }
    }

    /// Takes note that `seq` left, of which a read that is under way may not know.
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
            self.remove_at(index);
            if reason.skip_reason().is_some() {
                self.insert_skip(index, Gap { from: seq, to: seq, reason });
            }
        }
    }

    /// The message at the front, whether or not it may be pushed.
    pub(super) fn front(&self) -> Option<(Priority, u64)> {
        match self.buffer.front() {
            Some(Entry::Message(message)) => Some(message.position()),
            _ => None,
        }
    }

    pub(super) fn peek(&self, now_ms: u64) -> QueueHead<'_> {
        match self.buffer.front() {
            Some(Entry::Skip(gap)) => QueueHead::Skip(*gap),
            // A due message waits to be expired.
            Some(Entry::Message(message)) if message.expires_ms <= now_ms => QueueHead::Empty,
            Some(Entry::Message(message)) => QueueHead::Message(message),
            None if self.buffered_until >= self.tail => QueueHead::Empty,
            None if self.pending_read.is_some() => QueueHead::ReadPending,
            None => QueueHead::NeedsRead,
        }
    }

    /// Removes what [`PriorityQueue::peek`] showed.
    pub(super) fn pop(&mut self) {
        self.remove_at(0);
    }

    /// Notes that a read is under way; answers from which number.
    pub(super) fn start_read(&mut self, read_id: u64) -> u64 {
        self.pending_read =
            Some(PendingRead { read_id, from: self.buffered_until, removed: Vec::new() });
        self.buffered_until
    }

    pub(super) fn is_current_read(&self, read_id: u64) -> bool {
        self.pending_read.as_ref().is_some_and(|pending_read| pending_read.read_id == read_id)
    }

    /// Takes the answer to the awaited read.
    pub(super) fn on_read_completed(&mut self, page: QueuePage) {
        let Some(pending_read) = self.pending_read.take() else { return };
        assert_eq!(pending_read.from, page.from, "the answer is to what was asked");
        let mut gaps = page.gaps.into_iter().peekable();
        for item in page.items {
            while let Some(gap) = gaps.next_if(|gap| gap.from < item.seq) {
                self.push(Entry::Skip(gap));
            }
            self.push(Entry::Message(item));
        }
        for gap in gaps {
            self.push(Entry::Skip(gap));
        }
        self.buffered_until = page.end;
        // The rows may be ahead of the events.
        self.tail = self.tail.max(page.end);
        for (seq, reason) in pending_read.removed {
            self.remove_buffered(seq, reason);
        }
    }

    fn push(&mut self, entry: Entry) {
        if let Entry::Message(message) = &entry {
            self.bytes += message.content_bytes();
        }
        self.buffer.push_back(entry);
    }

    fn remove_at(&mut self, index: usize) {
        if let Some(Entry::Message(message)) = self.buffer.remove(index) {
            self.bytes -= message.content_bytes();
        }
    }

    /// Puts a range where the message at `at` was, joined to its neighbours.
    fn insert_skip(&mut self, mut index: usize, mut gap: Gap) {
        if let Some(Entry::Skip(after)) = self.buffer.get(index)
            && after.reason == gap.reason
            && after.from == gap.to + 1
        {
            gap.to = after.to;
            self.buffer.remove(index);
        }
        if index > 0
            && let Entry::Skip(before) = &self.buffer[index - 1]
            && before.reason == gap.reason
            && before.to + 1 == gap.from
        {
            gap.from = before.from;
            index -= 1;
            self.buffer.remove(index);
        }
        self.buffer.insert(index, Entry::Skip(gap));
    }
}
