//! How messages come into their mailboxes: in their turn, once, and where there is room.

use bytes::Bytes;
use heliograph_storage::{self as storage, RowsWrite};

use super::ShardMachine;
use crate::{
    machine::{
        Effect, Enqueue, Holder, Outcome,
        blobs::Blobs,
        dedup::{Known, Remember},
        fresh::FreshMessage,
        layout,
        linked::Way,
        room::Room,
        rows::{self, MessageRow},
        senders::{self, SendersRow, Share},
        target::Target,
    },
    model::{CONTENT_BYTES_MAX, Message, Priority},
};

/// The most pending messages of other senders with one id, where a message is held back for them: more are an attack,
/// and each takes room in its row.
pub(super) const HELD_FOR_MAX: usize = 8;
/// Bytes of a message's row besides sender, id and content, at most.
const MESSAGE_HEAD_BYTES: usize = 64;

/// Bytes of a receipt, about.
const RECEIPT_BYTES: usize = 512;

impl ShardMachine {
    /// Stores a message if it is its turn.
    pub(super) fn take_turn<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        enqueue: &Enqueue,
        room: &Room,
    ) -> Result<Outcome, storage::Error> {
        if let Some(before) = enqueue.turn.after()
            && !self.dedup.had_turn(before.0, enqueue.sender_fingerprint, before.1)
            && !self.refused.iter().rev().any(|refused| *refused == before)
        {
            return Ok(Outcome::OutOfTurn);
        }
        let outcome = self.enqueue(target, enqueue, room, Way::Sent)?;
        let is_refused =
            matches!(outcome, Outcome::TooLarge | Outcome::MailboxFull | Outcome::NotAccepted);
        if is_refused && enqueue.turn.number > 0 {
            self.refused.push((enqueue.fingerprint, enqueue.turn.number));
        }
        Ok(outcome)
    }

    pub(in crate::machine) fn enqueue<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        enqueue: &Enqueue,
        room: &Room,
        way: Way,
    ) -> Result<Outcome, storage::Error> {
        let blob = enqueue.blob.as_ref();
        if enqueue.content.len() > way.content_bytes_max()
            || blob.is_some_and(|uploaded| uploaded.blob.bytes > CONTENT_BYTES_MAX as u64)
        {
            return Ok(Outcome::TooLarge);
        }
        let known = self.dedup.known(enqueue.fingerprint, self.time_ms);
        if let Some(own) = known.iter().find(|one| one.entry.sender == enqueue.sender_fingerprint) {
            return Ok(self.enqueue_again(enqueue, own));
        }
        if let Some(uploaded) = blob
            && !way.may_hold(target.rows, (&self.blobs, self.time_ms), uploaded)?
        {
            return Ok(Outcome::NotUploaded);
        }
        let (is_marked, held_for) = way.marks(enqueue, &known);
        let mailbox = target.mailboxes.get(target.rows, &enqueue.mailbox)?;
        let (known_senders, from) = (mailbox.row.senders.as_deref(), enqueue.sender_fingerprint);
        let welcome = senders::welcome(target.rows, &enqueue.mailbox, known_senders, from)?;
        if !welcome.is_accepted && way.needs_welcome(target.rows, enqueue)? {
            return Ok(Outcome::NotAccepted);
        }
        let row = MessageRow {
            fingerprint: enqueue.fingerprint,
            ordinal: mailbox.row.accepted,
            accepted_ms: self.time_ms,
            expires_ms: self.time_ms.saturating_add(enqueue.ttl_ms.clamp(1, room.ttl_ms)),
            is_marked,
            held_for,
            sender: enqueue.sender.as_str(),
            message_id: enqueue.message_id.as_str(),
            content: &enqueue.content,
            blob: blob.map(|uploaded| uploaded.blob.clone()),
        };
        let value = encode_message(&row);
        let sender = senders::hash(enqueue.sender.as_str());
        let asked = (sender, enqueue.origin, row.bytes(&value) as u64);
        let may_wait = row.held_for.len() < HELD_FOR_MAX;
        let taken = may_wait.then(|| room.takes(&mut mailbox.row, asked, welcome)).flatten();
        let Some(is_newcomer) = taken else { return Ok(Outcome::MailboxFull) };
        if enqueue.origin.is_counted() {
            self.tallies.add(target.rows, Share { sender, bytes: asked.2, is_newcomer })?;
        }
        self.eviction_queue.extend(mailbox.row.has_retained().then_some((enqueue.mailbox, *room)));
        let lane = mailbox.row.lane_mut(enqueue.priority);
        lane.last_seq = lane.last_seq.max(self.numbers_above) + 1;
        let (priority, seq, expires_ms) = (enqueue.priority, lane.last_seq, row.expires_ms);
        if let Some(uploaded) = blob {
            Blobs::hold(target.rows, uploaded, Holder::Message(enqueue.mailbox, priority, seq))?;
        }
        if let Some(receipt) = &enqueue.receipt {
            let key = layout::receipt(&enqueue.mailbox, (priority, seq));
            target.rows.put(&key, rows::encode(&(from, receipt), RECEIPT_BYTES));
            mailbox.row.senders.get_or_insert_default().receipts += 1;
        }
        let (fingerprint, blob) = (enqueue.fingerprint, row.blob.map(Box::new));
        let says = |says: fn(&SendersRow) -> bool| mailbox.row.senders.as_deref().is_some_and(says);
        let (wakes, has_links) = (says(|row| row.wakes), says(|row| row.has_links));
        let location = self.remember(enqueue, (priority, seq), target.rows);
        let fresh =
            FreshMessage { priority, seq, expires_ms, fingerprint, value, blob, sender, location };
        target.mailboxes.add(target.rows, &enqueue.mailbox, fresh)?;
        target.tell(|| {
            let message = message(enqueue, seq, (self.time_ms, expires_ms), is_marked).into();
            Effect::Arrived { mailbox: enqueue.mailbox, message, wakes }
        });
        if has_links && way == Way::Sent {
            self.copy(target, enqueue)?;
        }
        Ok(self.enqueued(seq, self.time_ms, false))
    }

    /// Returns the outcome for a message that was accepted at shard time `time_ms`.
    fn enqueued(&self, seq: u64, time_ms: u64, duplicate: bool) -> Outcome {
        Outcome::Enqueued { seq, accepted_ms: self.calendar().date(time_ms), duplicate }
    }

    fn remember(
        &mut self,
        enqueue: &Enqueue,
        (priority, seq): (Priority, u64),
        rows: &mut (impl RowsWrite + ?Sized),
    ) -> u64 {
        let remember = Remember {
            fingerprint: enqueue.fingerprint,
            sender: enqueue.sender_fingerprint,
            content: enqueue.content_fingerprint,
            priority,
            seq,
            turn: enqueue.turn.number,
        };
        self.dedup.remember(remember, self.time_ms, rows)
    }

    /// What a copy of a message from the same sender is answered.
    fn enqueue_again(&mut self, enqueue: &Enqueue, own: &Known) -> Outcome {
        if enqueue.turn.number > 0 {
            let Enqueue { fingerprint, sender_fingerprint, turn, .. } = *enqueue;
            self.dedup.take_turn(fingerprint, sender_fingerprint, turn.number);
        }
        if own.entry.content != enqueue.content_fingerprint {
            return Outcome::Conflict;
        }
        self.enqueued(own.entry.seq, own.accepted_ms, true)
    }
}

fn encode_message(row: &MessageRow<'_>) -> Bytes {
    let names = row.sender.len() + row.message_id.len();
    let bytes = MESSAGE_HEAD_BYTES + names + row.held_for.len() * 11 + row.content.len();
    rows::encode(row, bytes)
}

/// The message as its recipient gets it.
fn message(
    enqueue: &Enqueue,
    seq: u64,
    (accepted_ms, expires_ms): (u64, u64),
    is_marked: bool,
) -> Message {
    let id = &enqueue.message_id;
    Message {
        seq,
        priority: enqueue.priority,
        sender: enqueue.sender.clone(),
        message_id: if is_marked { id.marked(&enqueue.sender) } else { id.clone() },
        accepted_ms,
        expires_ms,
        content: enqueue.content.clone(),
        blob: enqueue.blob.as_ref().map(|uploaded| uploaded.blob.clone().into()),
    }
}
