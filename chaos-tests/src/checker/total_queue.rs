//! Everything that goes in comes out: lost, back after acknowledgement, unexpected.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use super::verdict::{Anomaly, CheckResult};
use crate::history::{
    Event, Fault, History, Integrity, MailboxNumber, MessageNumber, Operation, Phase, ReadId,
};

/// What became of a sending.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SendRecord {
    mailbox: MailboxNumber,
    priority: u8,
    outcome: Phase,
}

/// Checks that
/// * each accepted message was seen by its recipient,
/// * what was seen had been sent, to that mailbox, with that priority, content and sender, and had
///   not certainly been refused,
/// * a message has one number, until the cluster is made anew of a backup, and a number one message,
/// * no reading that began after the answer to a message's acknowledgement showed it,
/// * nothing is pending at the end.
///
/// Counts accepted messages.
pub fn check(history: &History) -> CheckResult {
    let mut checker = QueueChecker::new();
    for event in &history.events {
        checker.on_event(event);
    }
    checker.finish(history)
}

struct QueueChecker {
    result: CheckResult,
    sends: BTreeMap<MessageNumber, SendRecord>,
    delivered: HashMap<MessageNumber, u64>,
    /// Those of `seen` that have the same number for good.
    seq_by_message: HashMap<MessageNumber, u64>,
    message_by_seq: HashMap<(MailboxNumber, u8, u64), Option<MessageNumber>>,
    acknowledged_at: HashMap<(MailboxNumber, MessageNumber), Duration>,
    read_started_at: HashMap<ReadId, Duration>,
    final_reads: HashSet<MailboxNumber>,
}

impl QueueChecker {
    fn new() -> Self {
        Self {
            result: CheckResult::new("total-queue"),
            sends: BTreeMap::new(),
            delivered: HashMap::new(),
            seq_by_message: HashMap::new(),
            message_by_seq: HashMap::new(),
            acknowledged_at: HashMap::new(),
            read_started_at: HashMap::new(),
            final_reads: HashSet::new(),
        }
    }

    fn on_event(&mut self, event: &Event) {
        match (&event.operation, event.phase) {
            (Operation::Send { mailbox, priority, message }, phase) => {
                let send = SendRecord { mailbox: *mailbox, priority: *priority, outcome: phase };
                self.sends.insert(*message, send);
            }
            (Operation::Read { read_id, .. }, Phase::Invoke) => {
                self.read_started_at.insert(*read_id, event.at);
            }
            (Operation::Acknowledge { mailbox, messages }, Phase::Ok) => {
                for message in messages {
                    self.acknowledged_at.entry((*mailbox, *message)).or_insert(event.at);
                }
            }
            (Operation::Deliver { .. }, _) => self.on_delivery(&event.operation),
            // What it has lost is new to it where it is sent again.
            (Operation::Fault { fault: Fault::Restore { .. }, .. }, _) => {
                self.seq_by_message.clear()
            }
            (Operation::FinalRead { mailbox, pending }, _) => {
                self.final_reads.insert(*mailbox);
                if *pending > 0 {
                    self.result
                        .add_anomaly(Anomaly::NotDrained { mailbox: *mailbox, pending: *pending });
                }
            }
            _ => {}
        }
    }

    fn on_delivery(&mut self, delivery: &Operation) {
        let Operation::Deliver { mailbox, read_id, priority, seq, message, integrity } = delivery
        else {
            return;
        };
        let (mailbox, priority, seq) = (*mailbox, *priority, *seq);
        let first_message = self.message_by_seq.entry((mailbox, priority, seq)).or_insert(*message);
        if *first_message != *message {
            self.result.add_anomaly(Anomaly::SeqReused { mailbox, priority, seq });
        }
        // A refusal that is recorded later than the delivery is found at the end.
        let lookup = message.and_then(|message| Some((message, *self.sends.get(&message)?)));
        let Some((message, send)) = lookup else {
            self.result.add_anomaly(Anomaly::Unexpected { mailbox, priority, seq });
            return;
        };
        if send.mailbox != mailbox || send.priority != priority {
            self.result.add_anomaly(Anomaly::Misdelivered { mailbox, message });
            return;
        }
        if *integrity == Integrity::Corrupt {
            self.result.add_anomaly(Anomaly::Corrupted { mailbox, message });
        }
        let is_redelivery = self.delivered.insert(message, seq).is_some();
        match self.seq_by_message.insert(message, seq) {
            Some(first) if first != seq => {
                self.result.add_anomaly(Anomaly::StoredTwice {
                    mailbox,
                    message,
                    seqs: [first, seq],
                });
            }
            _ => self.result.repeat_count += u64::from(is_redelivery),
        }
        let started_at = self.read_started_at.get(read_id);
        if let (Some(acked_at), Some(started_at)) =
            (self.acknowledged_at.get(&(mailbox, message)), started_at)
            && started_at > acked_at
        {
            self.result.add_anomaly(Anomaly::RedeliveredAfterAck { mailbox, message });
        }
    }

    fn finish(mut self, history: &History) -> CheckResult {
        for (message, send) in &self.sends {
            let seq = self.delivered.get(message);
            match (send.outcome, seq) {
                (Phase::Ok, None) => {
                    let mailbox = send.mailbox;
                    self.result.add_anomaly(Anomaly::Lost { mailbox, message: *message });
                }
                (Phase::Fail, Some(seq)) => self.result.add_anomaly(Anomaly::Unexpected {
                    mailbox: send.mailbox,
                    priority: send.priority,
                    seq: *seq,
                }),
                _ => {}
            }
            self.result.checked_count += u64::from(send.outcome == Phase::Ok);
        }
        // A run that never looked into its mailboxes at the end has not shown that they are empty.
        let lacks_final_read = history.events.iter().any(|event| match &event.operation {
            Operation::Send { mailbox, .. } => !self.final_reads.contains(mailbox),
            _ => false,
        });
        if lacks_final_read {
            self.result.checked_count = 0;
        }
        self.result
    }
}

#[cfg(test)]
#[path = "total_queue_test.rs"]
mod tests;
