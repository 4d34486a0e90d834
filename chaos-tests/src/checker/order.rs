//! Order and gaps, per mailbox and priority.

use std::collections::{BTreeMap, HashMap};

use super::verdict::{Anomaly, CheckResult};
use crate::history::{Event, Fault, History, MailboxNumber, MessageNumber, Operation, Phase};

/// A queue: a mailbox and a priority.
type QueueKey = (MailboxNumber, u8);

/// Checks, for each mailbox and priority, that
/// * numbers are first seen in rising order from 1, each following the one before or a skipped
///   range (a number may be seen again later: that is at-least-once, and counted as repeated), or beginning
///   2³² higher where the cluster was made anew of a backup,
/// * a message whose sending began after another was accepted has the higher number.
///
/// Counts numbers seen for the first time.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("order");
    let mut queues: HashMap<QueueKey, SeqTracker> = HashMap::new();
    let mut restores = 0;
    for event in &history.events {
        match &event.operation {
            Operation::Deliver { mailbox, priority, seq, .. } => {
                let tracker = queues.entry((*mailbox, *priority)).or_default();
                tracker.on_delivered(&mut result, (*mailbox, *priority), (*seq, restores));
            }
            Operation::Fault { fault: Fault::Restore { .. }, .. } => {
                restores += u64::from(event.phase == Phase::Invoke);
            }
            Operation::Skipped { mailbox, priority, from, to, .. } => {
                queues.entry((*mailbox, *priority)).or_default().on_skipped(*from, *to);
            }
            _ => {}
        }
    }
    check_acceptance_order(history, &mut result);
    result
}

/// What was seen of a queue.
#[derive(Debug, Default)]
struct SeqTracker {
    /// Everything up to here was seen or skipped, or reported as missing.
    highest: u64,
    /// Skipped ranges beyond `highest`, by first number.
    skipped: BTreeMap<u64, u64>,
    /// Numbers that were reported as missing.
    missing: BTreeMap<u64, u64>,
}

impl SeqTracker {
    fn on_delivered(
        &mut self,
        result: &mut CheckResult,
        (mailbox, priority): QueueKey,
        (seq, restores): (u64, u64),
    ) {
        if seq <= self.highest {
            let is_late = self.missing.range(..=seq).next_back().is_some_and(|(_, to)| *to >= seq);
            if is_late {
                let highest = self.highest;
                result.add_anomaly(Anomaly::OutOfOrder { mailbox, priority, highest, seq });
            } else {
                result.repeat_count += 1;
            }
            return;
        }
        result.checked_count += 1;
        let expected = self.highest + 1;
        let is_new_epoch = seq >> 32 > self.highest >> 32 && seq >> 32 <= restores;
        if seq > expected && !is_new_epoch {
            result.add_anomaly(Anomaly::Gap { mailbox, priority, expected, seq });
            self.missing.insert(expected, seq - 1);
        }
        self.highest = seq;
        self.advance_past_skipped();
    }

    fn on_skipped(&mut self, from: u64, to: u64) {
        self.skipped.insert(from, to);
        self.advance_past_skipped();
    }

    fn advance_past_skipped(&mut self) {
        while let Some((from, to)) = self.skipped.first_key_value().map(|(from, to)| (*from, *to)) {
            if from > self.highest + 1 {
                break;
            }
            self.skipped.pop_first();
            self.highest = self.highest.max(to);
        }
    }
}

fn check_acceptance_order(history: &History, result: &mut CheckResult) {
    let seqs: HashMap<MessageNumber, u64> = history
        .events
        .iter()
        .filter_map(|event| match &event.operation {
            Operation::Deliver { seq, message: Some(message), .. } => Some((*message, *seq)),
            _ => None,
        })
        .collect();
    let mut accepted: HashMap<QueueKey, u64> = HashMap::new();
    for Event { phase, operation, .. } in &history.events {
        let Operation::Send { mailbox, priority, message } = operation else { continue };
        let Some(seq) = seqs.get(message).copied() else { continue };
        let highest = accepted.entry((*mailbox, *priority)).or_default();
        match phase {
            // `highest` is of messages that were accepted before this one's sending began.
            Phase::Invoke if seq <= *highest => result.add_anomaly(Anomaly::AcceptedOutOfOrder {
                mailbox: *mailbox,
                message: *message,
                seq,
                accepted_before: *highest,
            }),
            Phase::Ok => *highest = (*highest).max(seq),
            _ => {}
        }
    }
}

#[cfg(test)]
#[path = "order_test.rs"]
mod tests;
