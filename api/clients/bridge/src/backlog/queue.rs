//! The in-memory backlog queue, which also decides when the backlog file must be updated.

use std::{collections::VecDeque, time::Duration};

use heliograph_mesh_wire::{plaintext::INBOUND_TOPIC, stream::MqttProxyMessage};
use tokio::time::Instant;

/// Time that an unacknowledged message stays only in memory before it is written to disk. A power
/// failure therefore loses at most the messages of this period. Normally nothing is written,
/// because a healthy relay acknowledges within 1 second. Texts to the radio are written at once.
const FLUSH_DELAY: Duration = Duration::from_secs(5);
/// Delay before retrying a failed write to the backlog file.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);
/// Number of acknowledgments after which the backlog file's watermark is updated. The watermark is
/// the sequence number of the oldest unacknowledged message. After a power failure, up to this many
/// messages may be sent twice.
const ACKS_PER_WATERMARK: u64 = 64;

/// An operation to perform on the backlog file.
#[derive(Debug, PartialEq)]
pub(super) enum SpoolOp {
    /// Writes these messages to the backlog file. Also stores the sequence number of the oldest
    /// unacknowledged message, so that older messages are not sent again after a restart.
    Write(Vec<(u64, MqttProxyMessage)>),
    /// Empties the backlog file.
    Clear,
}

struct Entry {
    message: MqttProxyMessage,
    queued_at: Instant,
    is_acked: bool,
}

impl Entry {
    /// Returns `true` for a text that the radio has acknowledged, so that no other copy exists.
    fn is_only_copy(&self) -> bool {
        !self.is_acked && self.message.topic == INBOUND_TOPIC
    }
}

/// A bounded queue of messages that tracks which ones are sent, acknowledged and on disk.
#[derive(Default)]
pub(crate) struct BacklogQueue {
    entries: VecDeque<Entry>,
    /// Sequence number of the oldest message in the queue. The following messages are numbered
    /// consecutively.
    first_seq: u64,
    /// Number of messages at the front of the queue that were already sent on the current relay
    /// connection.
    sent: usize,
    /// Number of messages at the front of the queue that are already saved in the backlog file.
    persisted: usize,
    /// Sequence number of the oldest unacknowledged message, as last written to the backlog file.
    /// `None` if the file is empty.
    watermark: Option<u64>,
    capacity: usize,
    dropped: u64,
    retry_at: Option<Instant>,
}

impl BacklogQueue {
    /// Creates a queue from the messages recovered from the file. Their sequence numbers must be
    /// ascending and differ by less than `capacity`.
    pub(super) fn new(
        recovered: Vec<(u64, MqttProxyMessage)>,
        capacity: usize,
        now: Instant,
    ) -> Self {
        let first_seq = recovered.first().map_or(0, |(seq, _)| *seq);
        let mut entries: VecDeque<Entry> = VecDeque::new();
        for (seq, message) in recovered {
            // The queue needs consecutive sequence numbers, so insert an acknowledged placeholder
            // for each missing message. A message is missing from the file if it was acknowledged
            // out of order or is corrupt.
            while first_seq + (entries.len() as u64) < seq {
                let message = MqttProxyMessage::default();
                entries.push_back(Entry { message, queued_at: now, is_acked: true });
            }
            entries.push_back(Entry { message, queued_at: now, is_acked: false });
        }
        let persisted = entries.len();
        let watermark = (persisted > 0).then_some(first_seq);
        Self { entries, first_seq, persisted, watermark, capacity, ..Self::default() }
    }

    /// Returns the number of unacknowledged messages.
    pub(crate) fn len(&self) -> usize {
        self.entries.iter().filter(|entry| !entry.is_acked).count()
    }

    /// Returns the sequence number of the oldest message in the queue. If the queue is empty,
    /// returns the number that the next message will get.
    pub(super) fn first_seq(&self) -> u64 {
        self.first_seq
    }

    /// Returns the number of messages dropped since the last call because the queue was full.
    pub(crate) fn take_dropped(&mut self) -> u64 {
        std::mem::take(&mut self.dropped)
    }

    /// Appends a message from the radio. Drops the oldest message if the queue is full.
    pub(crate) fn push(&mut self, message: MqttProxyMessage, now: Instant) {
        if self.entries.len() >= self.capacity {
            // Drop the oldest packet that is not such a text, and move the older texts to the end.
            let texts = self.entries.iter().position(|entry| !entry.is_only_copy()).unwrap_or(0);
            let kept = Vec::from_iter((0..texts).filter_map(|_| self.pop()));
            self.pop();
            self.entries.extend(kept);
            self.dropped += 1;
        }
        self.entries.push_back(Entry { message, queued_at: now, is_acked: false });
    }

    fn pop(&mut self) -> Option<Entry> {
        self.first_seq += 1;
        self.sent = self.sent.saturating_sub(1);
        self.persisted = self.persisted.saturating_sub(1);
        self.entries.pop_front()
    }

    /// Returns the next message to send on the current connection, with its sequence number.
    pub(crate) fn next_unsent(&mut self) -> Option<(u64, MqttProxyMessage)> {
        let pending = self.entries.iter().enumerate().skip(self.sent);
        let (index, entry) = pending.into_iter().find(|(_, entry)| !entry.is_acked)?;
        self.sent = index + 1;
        Some((self.first_seq + index as u64, entry.message.clone()))
    }

    /// Marks all unacknowledged messages as unsent, so that the next connection resends them.
    pub(crate) fn rewind(&mut self) {
        self.sent = 0;
    }

    /// Records that the relay acknowledged message `seq`.
    pub(crate) fn ack(&mut self, seq: u64) {
        // The acknowledged message may be missing, because a full queue drops its oldest message.
        let index = seq.checked_sub(self.first_seq).and_then(|index| usize::try_from(index).ok());
        if let Some(entry) = index.and_then(|index| self.entries.get_mut(index)) {
            entry.is_acked = true;
        }
        while self.entries.front().is_some_and(|entry| entry.is_acked) {
            self.pop();
        }
    }

    /// Returns the time at which the oldest unsaved entry must be written to the file.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let oldest = self.entries.get(self.persisted)?.queued_at;
        let has_text = self.entries.range(self.persisted..).any(Entry::is_only_copy);
        let due = if has_text { oldest } else { oldest + FLUSH_DELAY };
        Some(self.retry_at.map_or(due, |retry_at| due.max(retry_at)))
    }

    /// Returns the operation (write or clear) that must be performed on the backlog file at `now`,
    /// if any.
    pub(super) fn due_op(&self, now: Instant) -> Option<SpoolOp> {
        if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            return None;
        }
        if self.deadline().is_some_and(|deadline| now >= deadline) {
            return Some(self.flush_op());
        }
        let watermark = self.watermark?;
        if self.persisted == 0 {
            return Some(SpoolOp::Clear);
        }
        (self.first_seq >= watermark + ACKS_PER_WATERMARK).then(|| self.flush_op())
    }

    /// Returns the operation that brings the file up to date with the queue.
    pub(super) fn flush_op(&self) -> SpoolOp {
        if self.entries.is_empty() {
            return SpoolOp::Clear;
        }
        let numbered = (self.first_seq..).zip(&self.entries).skip(self.persisted);
        let pending = numbered.filter(|(_, entry)| !entry.is_acked);
        SpoolOp::Write(pending.map(|(seq, entry)| (seq, entry.message.clone())).collect())
    }

    /// Records that all queued messages have been written to the file.
    pub(super) fn on_written(&mut self) {
        self.persisted = self.entries.len();
        self.watermark = Some(self.first_seq);
        self.retry_at = None;
    }

    /// Records that the file has been emptied.
    pub(super) fn on_cleared(&mut self) {
        (self.persisted, self.watermark, self.retry_at) = (0, None, None);
    }

    /// Records a failed file operation and schedules a retry.
    pub(super) fn on_failed(&mut self, now: Instant) {
        self.retry_at = Some(now + RETRY_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(seq: u64) -> MqttProxyMessage {
        MqttProxyMessage { topic: seq.to_string(), ..MqttProxyMessage::default() }
    }

    fn text(number: u8) -> MqttProxyMessage {
        MqttProxyMessage { topic: INBOUND_TOPIC.into(), data: vec![number].into() }
    }

    fn unsent(queue: &mut BacklogQueue) -> Vec<MqttProxyMessage> {
        std::iter::from_fn(|| queue.next_unsent()).map(|(_, message)| message).collect()
    }

    fn queue(capacity: usize) -> (BacklogQueue, Instant) {
        let now = Instant::now();
        (BacklogQueue::new(Vec::new(), capacity, now), now)
    }

    fn drain_unsent(queue: &mut BacklogQueue) -> Vec<u64> {
        let unsent = std::iter::from_fn(|| queue.next_unsent());
        unsent
            .map(|(seq, actual)| {
                assert_eq!(actual, message(seq));
                seq
            })
            .collect()
    }

    #[test]
    fn promptly_acked_messages_are_never_written() {
        let (mut queue, now) = queue(10);
        for seq in 0..100 {
            queue.push(message(seq), now);
            assert_eq!(queue.next_unsent(), Some((seq, message(seq))));
            queue.ack(seq);
            assert_eq!((queue.due_op(now + FLUSH_DELAY), queue.deadline()), (None, None));
        }
        assert_eq!((queue.len(), queue.take_dropped()), (0, 0));
    }

    #[test]
    fn rewind_resends_only_unacked_messages() {
        let (mut queue, now) = queue(10);
        (0..4).for_each(|seq| queue.push(message(seq), now));
        assert_eq!(drain_unsent(&mut queue), [0, 1, 2, 3]);
        queue.ack(0);
        queue.ack(2);
        assert_eq!(drain_unsent(&mut queue).len(), 0);
        queue.rewind();
        assert_eq!((queue.len(), drain_unsent(&mut queue)), (2, vec![1, 3]));
    }

    #[test]
    fn full_queue_drops_oldest_message() {
        let (mut queue, now) = queue(3);
        (0..3).for_each(|seq| queue.push(message(seq), now));
        assert_eq!(queue.next_unsent(), Some((0, message(0))));
        (3..5).for_each(|seq| queue.push(message(seq), now));
        assert_eq!((queue.take_dropped(), queue.take_dropped()), (2, 0));
        // The full queue has already dropped message 0. Acknowledging that message must not remove
        // any other message.
        queue.ack(0);
        assert_eq!((queue.len(), drain_unsent(&mut queue)), (3, vec![2, 3, 4]));
    }

    #[test]
    fn text_is_written_at_once_and_outlasts_other_packets() {
        let (mut queue, now) = queue(3);
        let text = MqttProxyMessage { topic: INBOUND_TOPIC.into(), ..message(0) };
        queue.push(text.clone(), now);
        assert_eq!(queue.due_op(now), Some(SpoolOp::Write(vec![(0, text.clone())])));
        (1..10).for_each(|seq| queue.push(message(seq), now));
        assert!(std::iter::from_fn(|| queue.next_unsent()).any(|(_, message)| message == text));
    }

    #[test]
    fn flood_does_not_displace_saved_texts() {
        let (mut queue, now) = queue(3);
        (0..3).for_each(|number| queue.push(text(number), now));
        queue.on_written();
        queue.push(text(3), now);
        queue.push(message(4), now);
        assert_eq!(unsent(&mut queue), [text(0), text(1), text(2)]);
        assert_eq!((queue.take_dropped(), queue.due_op(now + FLUSH_DELAY)), (2, None));
    }

    #[test]
    fn full_queue_keeps_order_and_writes_only_new_message() {
        let (mut queue, now) = queue(4);
        for message in [text(0), text(1), message(2), text(3)] {
            queue.push(message, now);
        }
        queue.on_written();
        queue.push(text(4), now);
        assert_eq!(unsent(&mut queue), [text(0), text(1), text(3), text(4)]);
        assert!(matches!(queue.due_op(now), Some(SpoolOp::Write(written)) if written.len() == 1));
    }

    #[test]
    fn ack_removes_text_that_was_sent_before_queue_overflowed() {
        let (mut queue, now) = queue(2);
        queue.push(text(0), now);
        let (seq, _) = queue.next_unsent().unwrap();
        (1..3).for_each(|seq| queue.push(message(seq), now));
        queue.ack(seq);
        queue.rewind();
        assert_eq!(unsent(&mut queue), [message(2)]);
    }

    #[test]
    fn unacked_messages_are_flushed_after_delay() {
        let (mut queue, now) = queue(1000);
        (0..200).for_each(|seq| queue.push(message(seq), now));
        queue.ack(1);
        assert_eq!((queue.due_op(now), queue.deadline()), (None, Some(now + FLUSH_DELAY)));
        let later = now + FLUSH_DELAY;
        let Some(SpoolOp::Write(messages)) = queue.due_op(later) else {
            panic!("expected a write after the flush delay")
        };
        assert_eq!((messages.len(), &messages[1]), (199, &(2, message(2))));
        queue.on_written();
        assert_eq!((queue.due_op(later), queue.deadline()), (None, None));
        // The queue requests a write to the backlog file after every `ACKS_PER_WATERMARK`
        // acknowledgments. When all saved messages are acknowledged, the queue requests that the
        // file be cleared.
        (0..ACKS_PER_WATERMARK - 1).for_each(|seq| queue.ack(seq));
        assert_eq!(queue.due_op(later), None);
        queue.ack(ACKS_PER_WATERMARK - 1);
        assert_eq!(queue.due_op(later), Some(SpoolOp::Write(Vec::new())));
        queue.on_written();
        queue.push(message(200), later);
        (ACKS_PER_WATERMARK..200).for_each(|seq| queue.ack(seq));
        assert_eq!(queue.due_op(later), Some(SpoolOp::Clear));
        queue.on_cleared();
        assert_eq!(queue.due_op(later), None);
        assert_eq!(queue.flush_op(), SpoolOp::Write(vec![(200, message(200))]));
    }

    #[test]
    fn failed_write_is_retried_after_backoff() {
        let (mut queue, now) = queue(10);
        queue.push(message(0), now);
        let later = now + FLUSH_DELAY;
        queue.on_failed(later);
        assert_eq!((queue.due_op(later), queue.deadline()), (None, Some(later + RETRY_BACKOFF)));
        assert!(queue.due_op(later + RETRY_BACKOFF).is_some());
    }

    #[test]
    fn queue_resumes_from_recovered_messages() {
        let now = Instant::now();
        let recovered = [7, 8, 11].map(|seq| (seq, message(seq)));
        let mut queue = BacklogQueue::new(recovered.into(), 10, now);
        assert_eq!((queue.len(), queue.due_op(now + FLUSH_DELAY)), (3, None));
        queue.push(message(12), now);
        assert_eq!(drain_unsent(&mut queue), [7, 8, 11, 12]);
        queue.ack(7);
        queue.ack(8);
        assert_eq!(queue.first_seq(), 11);
    }
}
