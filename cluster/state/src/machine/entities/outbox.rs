//! Routes entity messages to local inboxes and mailboxes, or to the outbox for other shards.
//!
//! Messages between each pair of shards have consecutive sequence numbers. The receiving shard
//! stores the last number it received and accepts only the next one. Each message therefore arrives
//! exactly once and in order, even if a batch is sent again. `forks` extends this to shard splits.

use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetterAction, IssueKind},
    entities::{EntityId, MAX_ROW_BYTES},
};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{
    EntityAddress, EntityOutcome, OutboxEpoch, RoutedMessage,
    charges::queue_charge,
    forks, layout,
    rows::{self, CountsRow, DeadLetterRow, InboxRow, ReceiveCursorRow, SendCursorRow},
};
use crate::{
    machine::{Charge, Enqueue, Ownership, UsageTotals, quota::ledger::Ledger, rows as shard_rows},
    model::ShardId,
};

/// Routes the messages of one command and tracks the resulting counter changes.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    pub(super) counts: CountsRow,
    stored_counts: CountsRow,
    /// The charges of the messages that have entered an inbox or an outbox.
    pub(super) charges: Vec<Charge>,
    /// The charges of the messages that have left an inbox or an outbox.
    refunds: Vec<Charge>,
    /// Messages for mailboxes in this shard. The outbox only collects them, and its caller must
    /// store them.
    pub(crate) mailbox_messages: Vec<Enqueue>,
    /// Whether new inbox or outbox messages are waiting for the leader to dispatch them.
    pub(crate) needs_dispatch: bool,
}

impl Outbox {
    pub(super) fn load(source: &dyn RowsRead) -> Result<Self, storage::Error> {
        let counts = rows::read_counts(source)?;
        Ok(Self { counts, stored_counts: counts, ..Self::default() })
    }

    /// Writes the counters if they have changed, and updates the ledger.
    pub(super) fn write_counts(
        &self,
        target: &mut dyn RowsWrite,
        ledger: &mut Ledger,
    ) -> Result<(), storage::Error> {
        if self.counts != self.stored_counts {
            rows::write(target, &layout::counts(), &self.counts);
        }
        for charge in &self.charges {
            ledger.post_queued(target, *charge, UsageTotals::saturating_add)?;
        }
        for charge in &self.refunds {
            ledger.post_queued(target, *charge, UsageTotals::saturating_sub)?;
        }
        Ok(())
    }

    /// Routes a message that originates in this shard. `to` is the shard that held the recipient
    /// before any split, or `None` if that shard also held the sender.
    pub(super) fn route(
        &mut self,
        target: &mut dyn RowsWrite,
        to: Option<ShardId>,
        message: &RoutedMessage,
    ) -> Result<(), storage::Error> {
        let Some(to) = forks::outbox_for(target, to, message.slot())? else {
            self.deliver_local(target, message);
            return Ok(());
        };
        let cursor_key = layout::send_cursor(to);
        let row: SendCursorRow = rows::read(target, &cursor_key)?.unwrap_or_default();
        let mut row = row.for_epoch(self.counts.epoch);
        row.last_seq += 1;
        rows::write_new(target, &layout::outbox(to, row.last_seq), message);
        rows::write(target, &cursor_key, &row);
        self.counts.outbox_len += 1;
        self.charges.extend(message.queue_charge());
        self.needs_dispatch = true;
        Ok(())
    }

    /// Delivers messages received from another shard, skipping duplicates and messages that are out
    /// of order. Messages for slots that a split has moved away only advance the cursor.
    pub(super) fn receive(
        &mut self,
        target: &mut dyn RowsWrite,
        (from, epoch, is_inherited): (ShardId, OutboxEpoch, bool),
        (first_seq, messages): (u64, &[RoutedMessage]),
    ) -> Result<EntityOutcome, storage::Error> {
        let cursor_key = layout::receive_cursor(from);
        let previous: ReceiveCursorRow = rows::read(target, &cursor_key)?.unwrap_or_default();
        let mut row = previous;
        if row.epoch < epoch.number {
            // The sending shard has resumed from an older state, so it may have lost or reused
            // sequence numbers. Clamp `last_seq` to the range of sequence numbers that the sending
            // shard still has. Without this, the next expected message might never arrive.
            let confirmed_seq = first_seq.saturating_sub(1);
            let last_seq =
                row.last_seq.clamp(confirmed_seq, epoch.previous_last_seq.max(confirmed_seq));
            row = ReceiveCursorRow { last_seq, epoch: epoch.number };
        }
        // A child cannot start a new epoch for its parent, and it needs none: the numbers from
        // before the split stand for the same messages in every later epoch.
        let is_current = is_inherited || row.epoch == epoch.number;
        if is_inherited {
            row.last_seq = row.last_seq.max(first_seq.saturating_sub(1));
        }
        let ownership = Ownership::read(target)?;
        for (seq, message) in (first_seq..).zip(messages) {
            if seq == row.last_seq + 1 && is_current {
                if ownership.owns(message.slot()) {
                    self.deliver_local(target, message);
                }
                row.last_seq = seq;
            }
        }
        if row != previous {
            rows::write(target, &cursor_key, &row);
        }
        match is_current {
            true => Ok(EntityOutcome::Received { last_seq: row.last_seq }),
            false => Ok(EntityOutcome::StaleEpoch),
        }
    }

    /// Deletes outbox messages for shard `to` up to and including `last_seq`.
    pub(super) fn truncate(
        &mut self,
        target: &mut dyn RowsWrite,
        to: ShardId,
        last_seq: u64,
    ) -> Result<EntityOutcome, storage::Error> {
        let mut cursor: SendCursorRow =
            rows::read(target, &layout::send_cursor(to))?.unwrap_or_default();
        let last_seq = last_seq.min(cursor.last_seq);
        if last_seq <= cursor.truncated_seq {
            return Ok(EntityOutcome::Done);
        }
        // The sequence numbers in an outbox are consecutive, so the keys to delete can be computed
        // without scanning for them.
        for seq in cursor.truncated_seq + 1..=last_seq {
            if let Some(value) = target.take(&layout::outbox(to, seq))? {
                self.refunds.extend(shard_rows::decode::<RoutedMessage>(&value)?.queue_charge());
            }
        }
        self.counts.outbox_len -= last_seq - cursor.truncated_seq;
        cursor.truncated_seq = last_seq;
        rows::write(target, &layout::send_cursor(to), &cursor);
        Ok(EntityOutcome::Done)
    }

    /// Moves a message from an entity's inbox to the dead letters.
    pub(super) fn dead_letter(
        &mut self,
        target: &mut dyn RowsWrite,
        (entity, seq): (&EntityAddress, u64),
        at_ms: u64,
        (attempts, reason, detail): (u32, IssueKind, &str),
    ) -> Result<EntityOutcome, storage::Error> {
        if let Some(mut message) = self.take_inbox(target, &layout::inbox(entity, seq))? {
            message.attempts = message.attempts.saturating_add(attempts);
            let (entity, detail) = (entity.clone(), detail.to_owned());
            let dead_letter = DeadLetterRow { entity, message, at_ms, reason, detail };
            rows::write(target, &layout::dead_letter(seq), &dead_letter);
            *self.counts.dead_letters_mut(reason) += 1;
            // The failing message has left the entity's inbox, so tell the leader to process the
            // messages behind it.
            self.needs_dispatch = true;
        }
        Ok(EntityOutcome::Done)
    }

    /// Retries or drops messages in the dead-letter queue. A retried message returns to its inbox
    /// with its original sequence number, so it is processed before newer messages.
    pub(super) fn resolve_dead_letters(
        &mut self,
        target: &mut dyn RowsWrite,
        seqs: &[u64],
        resolution: DeadLetterAction,
    ) -> Result<EntityOutcome, storage::Error> {
        let (mut count, ownership) = (0, Ownership::read(target)?);
        for seq in seqs {
            let key = layout::dead_letter(*seq);
            let Some(dead_letter) = rows::read::<DeadLetterRow>(target, &key)? else { continue };
            if !ownership.owns(dead_letter.entity.slot) {
                continue;
            }
            target.delete(&key);
            *self.counts.dead_letters_mut(dead_letter.reason) -= 1;
            count += 1;
            if resolution == DeadLetterAction::Retry {
                let key = layout::inbox(&dead_letter.entity, *seq);
                rows::write(target, &key, &dead_letter.message);
                self.counts.inbox_len += 1;
                self.charges.extend(queue_charge(&dead_letter.message.body));
                self.needs_dispatch = true;
            }
        }
        Ok(EntityOutcome::Resolved { count })
    }

    fn deliver_local(&mut self, target: &mut dyn RowsWrite, message: &RoutedMessage) {
        match message {
            RoutedMessage::Entity { to, from, body } => {
                self.push_inbox(target, to, from.clone(), body.clone(), None);
            }
            RoutedMessage::Mailbox(enqueue) => self.mailbox_messages.push(enqueue.clone()),
        }
    }

    /// Appends a message to an entity's inbox, and returns its number.
    pub(super) fn push_inbox(
        &mut self,
        target: &mut dyn RowsWrite,
        entity: &EntityAddress,
        from: EntityId,
        body: Bytes,
        timer_key: Option<Bytes>,
    ) -> u64 {
        self.counts.last_inbox_seq += 1;
        self.counts.inbox_len += 1;
        self.charges.extend(queue_charge(&body));
        let key = layout::inbox(entity, self.counts.last_inbox_seq);
        rows::write_new(target, &key, &InboxRow { from, body, attempts: 0, timer_key });
        self.needs_dispatch = true;
        self.counts.last_inbox_seq
    }

    /// Removes the inbox message at `key`, and returns the message if it was there.
    pub(super) fn take_inbox(
        &mut self,
        target: &mut dyn RowsWrite,
        key: &[u8],
    ) -> Result<Option<InboxRow>, storage::Error> {
        let Some(value) = target.take(key)? else { return Ok(None) };
        let mut message: InboxRow = shard_rows::decode(&value)?;
        if let Some(timer_key) = message.timer_key.take() {
            target.delete(&timer_key);
        }
        self.counts.inbox_len -= 1;
        self.refunds.extend(queue_charge(&message.body));
        Ok(Some(message))
    }
}

impl RoutedMessage {
    /// Returns `true` if this message's content is small enough to be stored in one row.
    pub(super) fn is_storable(&self) -> bool {
        match self {
            Self::Entity { body, .. } => body.len() <= MAX_ROW_BYTES,
            Self::Mailbox(enqueue) => enqueue.content.len() <= MAX_ROW_BYTES,
        }
    }
}
