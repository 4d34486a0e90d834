//! Checks messages for loss, duplicates, order and integrity.
//!
//! * `loss`: every accepted message arrives, and the cluster forgets no recipient.
//! * `duplicates`: no message is stored twice, arrives twice in one read, or is still there after
//!   its acknowledgement.
//! * `order`: sequence numbers have no gaps and follow the order of acceptance.
//! * `integrity`: every delivered message was sent to that mailbox, and is unchanged.
//!
//! The checker reads one event at a time. It therefore works both on a recorded history and during
//! a run whose history would not fit in memory.

mod queue;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::Duration,
};

use self::queue::Queue;
use crate::{
    checker::verdict::{Anomaly, CheckResult, CoverageGap},
    history::{
        Delivery, Event, Fault, History, Integrity, MailboxNumber, MessageNumber, Operation, Phase,
        ReadId,
    },
};

/// The number of delivered or rejected messages that a live checker remembers. They take about
/// 20 MB, and last for more than an hour at the default rate of `chaos external`.
const MAX_SETTLED: usize = 100_000;

/// Checks the messages of a recorded history.
pub fn check(history: &History) -> MessageResults {
    let mut checker = MessageChecker::new(Mode::Recorded);
    for event in &history.events {
        checker.observe(event);
    }
    checker.results()
}

/// The results of the four checks.
#[derive(Clone, Debug)]
pub struct MessageResults {
    /// The check for lost messages. It counts the accepted messages.
    pub loss: CheckResult,
    /// The check for duplicates. It counts the deliveries, and tolerates some redeliveries.
    pub duplicates: CheckResult,
    /// The check of the order. It counts the new sequence numbers.
    pub order: CheckResult,
    /// The check for changed and unexpected messages. It counts the deliveries.
    pub integrity: CheckResult,
}

impl From<MessageResults> for Vec<CheckResult> {
    fn from(MessageResults { loss, duplicates, order, integrity }: MessageResults) -> Self {
        vec![loss, duplicates, order, integrity]
    }
}

/// The kind of run that a checker follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The run has ended, and its history includes all faults and their repair. Every missing
    /// message is therefore lost, and sequence numbers may jump only after a recorded restore.
    Recorded,
    /// The run continues, and its faults are unknown. The checker forgets old messages. A missing
    /// message is lost only if its mailbox is empty, or if a later message has overtaken it.
    Live,
    /// Like [`Self::Live`], but earlier runs have used the mailboxes. The sequence numbers of each
    /// queue may therefore start anywhere.
    Continued,
}

/// The state of one sent message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub(crate) mailbox: MailboxNumber,
    priority: u8,
    outcome: Phase,
    pub(crate) sent_at: Duration,
    pub(crate) accepted_at: Option<Duration>,
    arrival: Option<Arrival>,
}

/// The latest delivery of a message.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    seq: u64,
    read_id: ReadId,
    /// The mailbox's latest read at the time when the relay confirmed the acknowledgement.
    acknowledged_in: Option<ReadId>,
    /// Whether a backup was restored since. If the restore lost the message and the sender retries,
    /// the message gets a new sequence number.
    precedes_restore: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Mailbox {
    latest_read: ReadId,
    /// Whether the run has sent a message to the mailbox. Only such a mailbox needs a final read.
    has_sends: bool,
    /// The number of messages that the final read found.
    pending: Option<u64>,
    is_device_unknown: bool,
}

/// Checks the messages of a run, one event at a time.
#[derive(Debug)]
pub(crate) struct MessageChecker {
    mode: Mode,
    /// This can hold a backlog of millions of messages. A hash table of that size would pause all
    /// clients whenever it grows.
    messages: BTreeMap<MessageNumber, Message>,
    /// The messages that a live checker may forget, oldest first.
    settled: VecDeque<MessageNumber>,
    queues: HashMap<(MailboxNumber, u8), Queue>,
    mailboxes: HashMap<MailboxNumber, Mailbox>,
    undelivered_count: u64,
    /// The number of new epochs that the sequence numbers of each queue may enter.
    max_epochs: u64,
    results: MessageResults,
}

impl Message {
    fn is_undelivered(&self) -> bool {
        self.accepted_at.is_some() && self.arrival.is_none()
    }
}

impl MessageChecker {
    pub(crate) fn new(mode: Mode) -> Self {
        let [loss, duplicates, order, integrity] =
            ["loss", "duplicates", "order", "integrity"].map(CheckResult::new);
        Self {
            mode,
            messages: BTreeMap::new(),
            settled: VecDeque::new(),
            queues: HashMap::new(),
            mailboxes: HashMap::new(),
            undelivered_count: 0,
            max_epochs: if mode == Mode::Recorded { 0 } else { u64::MAX },
            results: MessageResults { loss, duplicates, order, integrity },
        }
    }

    /// Checks the next event. Returns the message if the event is its acceptance or its first
    /// delivery.
    pub(crate) fn observe(&mut self, event: &Event) -> Option<Message> {
        match (&event.operation, event.phase) {
            (&Operation::Send { mailbox, priority, message }, Phase::Invoke) => {
                self.mailboxes.entry(mailbox).or_default().has_sends = true;
                let (outcome, sent_at) = (Phase::Invoke, event.at);
                let sent = Message {
                    mailbox,
                    priority,
                    outcome,
                    sent_at,
                    accepted_at: None,
                    arrival: None,
                };
                self.messages.insert(message, sent);
            }
            (&Operation::Send { message, .. }, _) => return self.on_send_result(message, event),
            (Operation::Deliver(delivery), _) => return self.on_delivery(delivery, event.at),
            (&Operation::Read { mailbox, read_id }, Phase::Invoke) => {
                self.mailboxes.entry(mailbox).or_default().latest_read = read_id;
            }
            (&Operation::Skipped { mailbox, priority, from, to, .. }, _) => {
                self.queues.entry((mailbox, priority)).or_default().skip(from..=to);
            }
            (Operation::Acknowledge { mailbox, messages }, Phase::Ok) => {
                let latest_read = self.mailboxes.entry(*mailbox).or_default().latest_read;
                for number in messages {
                    if let Some(Message { arrival: Some(arrival), .. }) =
                        self.messages.get_mut(number)
                    {
                        arrival.acknowledged_in.get_or_insert(latest_read);
                    }
                }
            }
            (&Operation::FinalRead { mailbox, pending }, _) => {
                self.mailboxes.entry(mailbox).or_default().pending = Some(pending);
                if pending > 0 && self.mode == Mode::Recorded {
                    self.results.duplicates.add_anomaly(Anomaly::NotDrained { mailbox, pending });
                }
            }
            (&Operation::DeviceUnknown { mailbox }, _) => {
                let state = self.mailboxes.entry(mailbox).or_default();
                if !std::mem::replace(&mut state.is_device_unknown, true) {
                    self.results.loss.add_anomaly_at(Anomaly::DeviceLost { mailbox }, event.at);
                }
            }
            (Operation::Fault { fault: Fault::Restore { .. }, .. }, phase) => {
                self.max_epochs = self.max_epochs.saturating_add((phase == Phase::Invoke).into());
                let arrivals = self.messages.values_mut().flat_map(|sent| &mut sent.arrival);
                arrivals.for_each(|arrival| arrival.precedes_restore = true);
            }
            (Operation::AtRisk { .. }, Phase::Invoke) => {
                self.max_epochs = self.max_epochs.saturating_add(1);
            }
            _ => {}
        }
        None
    }

    fn on_send_result(&mut self, number: MessageNumber, event: &Event) -> Option<Message> {
        let sent = self.messages.get_mut(&number)?;
        sent.outcome = event.phase;
        sent.accepted_at = (event.phase == Phase::Ok).then_some(event.at);
        let sent @ Message { mailbox, priority, outcome, arrival, .. } = *sent;
        self.results.loss.checked_count += u64::from(outcome == Phase::Ok);
        if let (Phase::Fail, Some(Arrival { seq, .. })) = (outcome, arrival) {
            let unexpected = Anomaly::Unexpected { mailbox, priority, seq };
            self.results.integrity.add_anomaly_at(unexpected, event.at);
        }
        if arrival.is_some() || outcome == Phase::Fail {
            self.settle(number);
        } else {
            self.undelivered_count += u64::from(sent.is_undelivered());
        }
        (outcome == Phase::Ok).then_some(sent)
    }

    fn on_delivery(&mut self, delivery: &Delivery, at: Duration) -> Option<Message> {
        let Delivery { mailbox, read_id, priority, seq, message, integrity: content } = *delivery;
        let MessageResults { duplicates, order, integrity, .. } = &mut self.results;
        duplicates.checked_count += 1;
        integrity.checked_count += 1;
        let queue = self.queues.entry((mailbox, priority)).or_default();
        let sent = message.and_then(|number| self.messages.get_mut(&number));
        let previous = sent.as_ref().and_then(|sent| sent.arrival);
        let is_new_seq =
            sent.is_some() && previous.is_none_or(|old| old.precedes_restore && old.seq != seq);
        if self.mode == Mode::Continued {
            queue.allow_start_at(seq);
        }
        queue.check_seq(delivery, is_new_seq, self.max_epochs, order, at);

        let unexpected = Anomaly::Unexpected { mailbox, priority, seq };
        let (Some(message), Some(sent)) = (message, sent) else {
            // A forgotten message is judged like the newest forgotten message of its queue.
            match (message, queue.forgotten.filter(|newest| seq <= newest.seq)) {
                (Some(message), Some(newest)) => {
                    check_redelivery(message, Arrival { seq, ..newest }, delivery, duplicates, at);
                }
                _ => integrity.add_anomaly_at(unexpected, at),
            }
            return None;
        };
        if (sent.mailbox, sent.priority) != (mailbox, priority) {
            integrity.add_anomaly_at(Anomaly::Misdelivered { mailbox, message }, at);
            return None;
        }
        if content == Integrity::Corrupt {
            integrity.add_anomaly_at(Anomaly::Corrupted { mailbox, message }, at);
        }
        let acknowledged_in = previous.and_then(|old| old.acknowledged_in);
        sent.arrival = Some(Arrival { seq, read_id, acknowledged_in, precedes_restore: false });
        if let Some(previous) = previous {
            check_redelivery(message, previous, delivery, duplicates, at);
            return None;
        }
        let sent = *sent;
        queue.check_acceptance_order(message, &sent, seq, order, at);
        self.undelivered_count -= u64::from(sent.accepted_at.is_some());
        match sent.outcome {
            Phase::Invoke => {}
            Phase::Fail => integrity.add_anomaly_at(unexpected, at),
            Phase::Ok | Phase::Unknown => self.settle(message),
        }
        Some(sent)
    }

    /// Notes that no further event is needed for a message, and forgets the oldest such message.
    fn settle(&mut self, number: MessageNumber) {
        if self.mode == Mode::Recorded {
            return;
        }
        self.settled.push_back(number);
        if self.settled.len() > MAX_SETTLED
            && let Some(oldest) = self.settled.pop_front()
            && let Some(Message { mailbox, priority, arrival: Some(arrival), .. }) =
                self.messages.remove(&oldest)
        {
            let forgotten = &mut self.queues.entry((mailbox, priority)).or_default().forgotten;
            *forgotten = forgotten.filter(|newest| newest.seq > arrival.seq).or(Some(arrival));
        }
    }

    /// Stops expecting an accepted message, which an operator has given up.
    pub(crate) fn abandon(&mut self, number: MessageNumber) {
        if let Some(sent) = self.messages.get_mut(&number).filter(|sent| sent.is_undelivered()) {
            (sent.outcome, sent.accepted_at) = (Phase::Unknown, None);
            self.undelivered_count -= 1;
        }
    }

    /// Returns `true` if a message has arrived, or is so old that the checker has forgotten it.
    pub(crate) fn has_arrived(&self, number: MessageNumber) -> bool {
        self.messages.get(&number).is_none_or(|sent| sent.arrival.is_some())
    }

    /// Returns the number of accepted messages that have not arrived.
    pub(crate) fn undelivered_count(&self) -> u64 {
        self.undelivered_count
    }

    /// Returns the accepted messages that have not arrived.
    pub(crate) fn undelivered(&self) -> impl Iterator<Item = (MessageNumber, &Message)> {
        let undelivered = self.messages.iter().filter(|(_, sent)| sent.is_undelivered());
        undelivered.map(|(number, sent)| (*number, sent))
    }

    /// Returns the mailboxes to which the run has sent messages.
    pub(crate) fn recipients(&self) -> Vec<MailboxNumber> {
        let recipients = self.mailboxes.iter().filter(|(_, state)| state.has_sends);
        recipients.map(|(mailbox, _)| *mailbox).collect()
    }

    /// Returns the number of anomalies so far. Missing messages count only in [`Self::results`].
    pub(crate) fn anomaly_count(&self) -> u64 {
        let MessageResults { loss, duplicates, order, integrity } = &self.results;
        [loss, duplicates, order, integrity].iter().map(|result| result.anomaly_count).sum()
    }

    /// Returns the results for a run that ends now.
    pub(crate) fn results(&self) -> MessageResults {
        let mut results = self.results.clone();
        let MessageResults { loss, duplicates, order, integrity } = &mut results;
        let is_empty = |mailbox: &Mailbox| mailbox.pending == Some(0) || mailbox.is_device_unknown;
        let mut lost: Vec<_> = self.undelivered().collect();
        lost.retain(|(_, sent)| {
            let queue = self.queues.get(&(sent.mailbox, sent.priority));
            self.mode == Mode::Recorded
                || self.mailboxes.get(&sent.mailbox).is_some_and(is_empty)
                || queue.is_some_and(|queue| queue.has_overtaken(sent))
        });
        lost.sort_by_key(|(number, _)| *number);
        let mut summary =
            format!("{} of {} accepted messages lost", lost.len(), loss.checked_count);
        let unverified = self.undelivered_count - lost.len() as u64;
        if unverified > 0 {
            summary += &format!(", {unverified} not verified");
        }
        for (message, Message { mailbox, .. }) in lost {
            loss.add_anomaly(Anomaly::Lost { mailbox: *mailbox, message });
        }
        let unread =
            self.mailboxes.values().filter(|state| state.has_sends && !is_empty(state)).count();
        if unread > 0 {
            loss.add_coverage_gap(CoverageGap::NotEmptied { unread, total: self.mailboxes.len() });
        }
        loss.summary = Some(summary);
        duplicates.summary = Some(format!(
            "{} duplicated, {} redelivered as allowed",
            duplicates.anomaly_count, duplicates.repeat_count
        ));
        order.summary = Some(format!("{} out of order", order.anomaly_count));
        integrity.summary = Some(format!("{} changed or unexpected", integrity.anomaly_count));
        results
    }
}

/// Checks the delivery of a message that has arrived before.
fn check_redelivery(
    message: MessageNumber,
    previous: Arrival,
    &Delivery { mailbox, read_id, priority, seq, .. }: &Delivery,
    result: &mut CheckResult,
    at: Duration,
) {
    let anomaly = if previous.seq != seq && !previous.precedes_restore {
        Anomaly::StoredTwice { mailbox, message, seqs: [previous.seq, seq] }
    } else if previous.seq == seq && read_id <= previous.read_id {
        Anomaly::Duplicated { mailbox, priority, seq }
    } else if previous.acknowledged_in.is_some_and(|latest_read| read_id > latest_read) {
        Anomaly::RedeliveredAfterAck { mailbox, message }
    } else {
        result.repeat_count += 1;
        return;
    };
    result.add_anomaly_at(anomaly, at);
}
