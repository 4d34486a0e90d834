//! Checks the order of the messages of one mailbox and priority.

use std::{ops::RangeInclusive, time::Duration};

use super::{Arrival, Message};
use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{Delivery, MessageNumber},
};

/// The smallest jump of a sequence number that counts as a new epoch. An epoch is a time in
/// microseconds, and two restores are more than 1 s apart.
const MIN_EPOCH_JUMP: u64 = 1_000_000;

/// The deliveries from one mailbox with one priority.
#[derive(Debug, Default)]
pub(super) struct Queue {
    /// Each sequence number up to this one was delivered, or is in `skipped` or `missing`.
    highest: u64,
    /// The sequence numbers that the relay announced it will never deliver, or that a new epoch
    /// left out.
    skipped: Vec<RangeInclusive<u64>>,
    /// The sequence numbers that were reported as a gap.
    missing: Vec<RangeInclusive<u64>>,
    /// The number of times that the sequence numbers have jumped to a new epoch.
    epochs: u64,
    /// The send time, number and sequence number of the delivered message that was sent last.
    last_sent: Option<(Duration, MessageNumber, u64)>,
    /// The delivery with the highest sequence number among the forgotten messages.
    pub(super) forgotten: Option<Arrival>,
}

fn contains(ranges: &[RangeInclusive<u64>], seq: u64) -> bool {
    ranges.iter().any(|range| range.contains(&seq))
}

impl Queue {
    /// Checks that sequence numbers start at 1 and are consecutive, except for skipped numbers and
    /// at most `max_epochs` jumps. `is_new` is `false` for a redelivery, which may repeat a number.
    pub(super) fn check_seq(
        &mut self,
        &Delivery { mailbox, priority, seq, .. }: &Delivery,
        is_new: bool,
        max_epochs: u64,
        result: &mut CheckResult,
        at: Duration,
    ) {
        let highest = self.highest;
        if seq <= highest {
            if contains(&self.missing, seq) {
                result.add_anomaly_at(Anomaly::OutOfOrder { mailbox, priority, highest, seq }, at);
            } else if is_new && !contains(&self.skipped, seq) {
                result.add_anomaly_at(Anomaly::SeqReused { mailbox, priority, seq }, at);
            }
            return;
        }
        result.checked_count += 1;
        let expected = highest + 1;
        if seq - highest > MIN_EPOCH_JUMP && self.epochs < max_epochs {
            self.epochs += 1;
            self.skipped.push(expected..=seq - 1);
        } else if seq > expected {
            result.add_anomaly_at(Anomaly::Gap { mailbox, priority, expected, seq }, at);
            self.missing.push(expected..=seq - 1);
        }
        self.highest = seq;
        self.advance_past_skipped();
    }

    /// Expects `seq` as the next sequence number, unless a message has already arrived.
    pub(super) fn allow_start_at(&mut self, seq: u64) {
        if self.last_sent.is_none() {
            self.highest = self.highest.max(seq.saturating_sub(1));
        }
    }

    /// Notes that the relay will never deliver the sequence numbers in `range`.
    pub(super) fn skip(&mut self, range: RangeInclusive<u64>) {
        self.skipped.push(range);
        self.advance_past_skipped();
    }

    fn advance_past_skipped(&mut self) {
        while let Some(range) = self.skipped.iter().find(|r| r.contains(&(self.highest + 1))) {
            self.highest = *range.end();
        }
    }

    /// Checks the first delivery of a message. No message that was sent after its acceptance may
    /// have a lower sequence number.
    pub(super) fn check_acceptance_order(
        &mut self,
        number: MessageNumber,
        sent: &Message,
        seq: u64,
        result: &mut CheckResult,
        at: Duration,
    ) {
        if let Some((_, message, later_seq)) = self.last_sent
            && self.has_overtaken(sent)
            && later_seq < seq
        {
            let (mailbox, seq, accepted_before) = (sent.mailbox, later_seq, seq);
            let anomaly = Anomaly::AcceptedOutOfOrder { mailbox, message, seq, accepted_before };
            result.add_anomaly_at(anomaly, at);
        }
        self.last_sent = self.last_sent.max(Some((sent.sent_at, number, seq)));
    }

    /// Returns `true` if a message has arrived that was sent after `sent` was accepted.
    pub(super) fn has_overtaken(&self, sent: &Message) -> bool {
        let times = self.last_sent.zip(sent.accepted_at);
        times.is_some_and(|((sent_at, ..), accepted_at)| sent_at > accepted_at)
    }
}
