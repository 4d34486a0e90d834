//! Checks that the relay delivers every message that it accepted, and never delivers a message that
//! was not sent or was rejected.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{
        Event, Fault, History, Integrity, MailboxNumber, MessageNumber, Operation, Phase, ReadId,
    },
};

/// The destination and outcome of a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SendRecord {
    mailbox: MailboxNumber,
    priority: u8,
    outcome: Phase,
}

/// Checks that the mailboxes deliver exactly the messages that were sent.
///
/// * Every accepted message was delivered.
/// * Every delivered message has the mailbox, priority, content and sender with which it was sent.
/// * No rejected message was delivered.
/// * Each sequence number belongs to one message. Each message has one sequence number, unless the
///   cluster was restored from a backup.
/// * Once the relay has confirmed the acknowledgement of a message, later sessions of the recipient
///   do not receive that message.
/// * All mailboxes are empty at the end.
///
/// The result's `checked_count` is the number of accepted messages.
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
    /// The sequence number of each message delivered since the last restore.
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
            // Restoring a backup can lose a message. If the sender then retries, the message gets a
            // new sequence number, so forget the old numbers.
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
        // Do not check here whether the relay rejected this message, because the history may record
        // the rejection after the delivery. `finish` checks that later.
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
        // Only a read at the end of the test run shows that a mailbox is empty. So if any mailbox
        // has no such read, make the result inconclusive.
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
mod tests {
    use super::*;
    use crate::checker::test_histories::{
        A, B, HistoryBuilder, append_op, delivery, replace_op, send, valid_history, without_op,
    };

    fn anomalies(history: &History) -> Vec<Anomaly> {
        let result = check(history);
        assert_eq!(result.anomaly_count, result.anomalies.len() as u64);
        result.anomalies
    }

    #[test]
    fn valid_history_passes_and_counts_accepted_messages() {
        let result = check(&valid_history());
        assert!(result.passed(), "{result:?}");
        assert_eq!((result.checked_count, result.repeat_count), (5, 1));
    }

    #[test]
    fn accepted_but_undelivered_message_is_lost() {
        let history = without_op(valid_history(), |op| *op == delivery(A, 101, 1, 2, 11));
        assert_eq!(anomalies(&history), [Anomaly::Lost { mailbox: A, message: MessageNumber(11) }]);
    }

    #[test]
    fn undelivered_last_message_is_lost() {
        let history = without_op(valid_history(), |op| *op == delivery(B, 200, 1, 5, 24));
        assert_eq!(anomalies(&history), [Anomaly::Lost { mailbox: B, message: MessageNumber(24) }]);
    }

    #[test]
    fn undelivered_send_is_lost_only_if_accepted() {
        let mut history = valid_history();
        for event in &mut history.events {
            if event.operation == send(B, 1, 22) && event.phase == Phase::Unknown {
                event.phase = Phase::Ok;
            }
        }
        assert_eq!(anomalies(&history), [Anomaly::Lost { mailbox: B, message: MessageNumber(22) }]);
    }

    #[test]
    fn redelivery_after_confirmed_ack_is_reported() {
        let history = append_op(valid_history(), Phase::Ok, delivery(A, 102, 1, 2, 11));
        let redelivered = Anomaly::RedeliveredAfterAck { mailbox: A, message: MessageNumber(11) };
        assert_eq!(anomalies(&history), [redelivered]);
    }

    #[test]
    fn redelivery_in_read_started_before_ack_is_allowed() {
        let history = append_op(valid_history(), Phase::Ok, delivery(A, 101, 1, 2, 11));
        assert_eq!(anomalies(&history), []);
    }

    #[test]
    fn unsent_message_is_unexpected() {
        let unexpected = Anomaly::Unexpected { mailbox: A, priority: 1, seq: 3 };
        let history = append_op(valid_history(), Phase::Ok, delivery(A, 101, 1, 3, 99));
        assert_eq!(anomalies(&history), *std::slice::from_ref(&unexpected));
        let foreign = Operation::Deliver {
            mailbox: A,
            read_id: ReadId(101),
            priority: 1,
            seq: 3,
            message: None,
            integrity: Integrity::Intact,
        };
        assert_eq!(anomalies(&append_op(valid_history(), Phase::Ok, foreign)), [unexpected]);
    }

    #[test]
    fn delivery_of_rejected_message_is_unexpected() {
        let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 1, 6, 23));
        assert_eq!(anomalies(&history), [Anomaly::Unexpected { mailbox: B, priority: 1, seq: 6 }]);
    }

    #[test]
    fn message_in_wrong_mailbox_or_priority_is_misdelivered() {
        let misdelivered = |mailbox| Anomaly::Misdelivered { mailbox, message: MessageNumber(20) };
        let history = append_op(valid_history(), Phase::Ok, delivery(A, 101, 1, 3, 20));
        assert_eq!(anomalies(&history), [misdelivered(A)]);
        let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 2, 1, 20));
        assert_eq!(anomalies(&history), [misdelivered(B)]);
    }

    #[test]
    fn corrupt_content_is_reported() {
        let Operation::Deliver { mailbox, read_id, priority, seq, message, .. } =
            delivery(A, 100, 3, 1, 12)
        else {
            unreachable!("`delivery` returns a `Deliver` operation");
        };
        let tampered = Operation::Deliver {
            mailbox,
            read_id,
            priority,
            seq,
            message,
            integrity: Integrity::Corrupt,
        };
        let history = replace_op(valid_history(), &delivery(A, 100, 3, 1, 12), tampered);
        let corrupted = Anomaly::Corrupted { mailbox: A, message: MessageNumber(12) };
        assert_eq!(anomalies(&history), [corrupted]);
    }

    #[test]
    fn message_stored_twice_is_reported() {
        let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 1, 6, 24));
        let duplicate =
            Anomaly::StoredTwice { mailbox: B, message: MessageNumber(24), seqs: [5, 6] };
        assert_eq!(anomalies(&history), [duplicate]);
    }

    #[test]
    fn reused_seq_is_reported() {
        let history =
            replace_op(valid_history(), &delivery(B, 200, 1, 2, 21), delivery(B, 200, 1, 1, 21));
        let reused = Anomaly::SeqReused { mailbox: B, priority: 1, seq: 1 };
        assert_eq!(anomalies(&history), [reused]);
    }

    #[test]
    fn pending_messages_in_final_read_are_reported() {
        let history =
            append_op(valid_history(), Phase::Ok, Operation::FinalRead { mailbox: A, pending: 2 });
        assert_eq!(anomalies(&history), [Anomaly::NotDrained { mailbox: A, pending: 2 }]);
    }

    #[test]
    fn run_without_final_read_or_accepted_messages_does_not_pass() {
        let without_final_read = without_op(valid_history(), |op| {
            *op == Operation::FinalRead { mailbox: B, pending: 0 }
        });
        assert!(!check(&without_final_read).passed());
        assert!(!check(&History::default()).passed());
        let mut idle = HistoryBuilder::default();
        idle.send(Phase::Invoke, A, 1, 1).send(Phase::Unknown, A, 1, 1).final_read(A, 0);
        assert!(!check(&idle.build()).passed());
    }

    #[test]
    fn partial_history_fails_only_on_permanent_anomalies() {
        use crate::checker::has_anomaly_so_far;
        assert!(!has_anomaly_so_far(&valid_history()));
        let lost = without_op(valid_history(), |operation| {
            matches!(operation, Operation::Deliver { message: Some(MessageNumber(24)), .. })
        });
        assert!(
            !check(&lost).passed() && !has_anomaly_so_far(&lost),
            "a missing message should not fail an unfinished run"
        );
        let duplicate =
            replace_op(valid_history(), &delivery(A, 101, 1, 1, 10), delivery(A, 101, 1, 7, 10));
        assert!(has_anomaly_so_far(&duplicate));
    }
}
