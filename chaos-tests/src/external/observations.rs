//! Collects what the test devices observe, and turns it into a verdict. This module performs no
//! I/O.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::admin::ClusterHealth;

use super::{
    ledger::{Arrival, Delivery, FinalRead, Guarantee, Ledger, Violation},
    report::{Check, Findings, MessageCounts, Outcome, format_ms},
    timeline::{Downtime, EventLog, EventSource, Samples, millis},
};
use crate::{
    history::MessageNumber, load::histogram::LatencyHistogram, workload::MessageGenerator,
};

/// The maximum number of violations that are described per guarantee. Further ones are only
/// counted, because a short list is enough to show the pattern.
const MAX_EXAMPLES: usize = 5;
/// The maximum number of different error messages that are counted separately.
const MAX_ERROR_KINDS: usize = 30;

/// The state of a run that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of messages that have arrived.
    pub delivered: u64,
    /// The number of violations so far. Lost messages count only at the end of the run.
    pub violations: u64,
    /// The longest stall that has ended.
    pub longest_stall: Duration,
    /// The longest stall that still continues.
    pub current_stall: Duration,
}

#[derive(Debug)]
struct Mailbox {
    device: String,
    ledger: Ledger,
    /// The start of the first send since the last accepted message.
    sending_since: Option<Duration>,
    has_sender_stopped: bool,
    final_read: FinalRead,
    was_forgotten: bool,
}

/// Everything that a run has observed. Times are measured from the start of the run, and must not
/// decrease from one call to the next.
#[derive(Debug)]
pub(super) struct Observations {
    generator: MessageGenerator,
    max_downtime: Duration,
    mailboxes: Vec<Mailbox>,
    counts: MessageCounts,
    accept_latency: LatencyHistogram,
    /// The number of violations of each guarantee, and descriptions of the first ones.
    violations: BTreeMap<Guarantee, (u64, Vec<String>)>,
    errors: BTreeMap<String, u64>,
    samples: Samples,
    downtime: Downtime,
    events: EventLog,
}

/// Returns the number, unique within a run, of a mailbox's message.
pub(super) fn message_number(mailbox: u32, number: u32) -> MessageNumber {
    MessageNumber(u64::from(mailbox) << 32 | u64::from(number))
}

impl Observations {
    pub(super) fn new(
        generator: MessageGenerator,
        devices: Vec<String>,
        max_downtime: Duration,
    ) -> Self {
        let mailbox = |device| Mailbox {
            device,
            ledger: Ledger::default(),
            sending_since: None,
            has_sender_stopped: false,
            final_read: FinalRead::Failed,
            was_forgotten: false,
        };
        Self {
            generator,
            max_downtime,
            mailboxes: devices.into_iter().map(mailbox).collect(),
            counts: MessageCounts::default(),
            accept_latency: LatencyHistogram::default(),
            violations: BTreeMap::new(),
            errors: BTreeMap::new(),
            samples: Samples::default(),
            downtime: Downtime::default(),
            events: EventLog::default(),
        }
    }

    pub(super) fn ledger(&mut self, mailbox: u32) -> &mut Ledger {
        &mut self.mailboxes[mailbox as usize].ledger
    }

    /// Returns the number of the next message, or `None` if the sender must pause.
    pub(super) fn start_send(&mut self, mailbox: u32, at: Duration) -> Option<u32> {
        let Mailbox { ledger, sending_since, .. } = &mut self.mailboxes[mailbox as usize];
        // A paused sender is stalled too.
        sending_since.get_or_insert(at);
        ledger.start_send(|number| self.generator.priority(message_number(mailbox, number)))
    }

    pub(super) fn accept(&mut self, mailbox: u32, number: u32, at: Duration) {
        self.ledger(mailbox).end_send(number, Some(at));
        self.counts.accepted += 1;
        self.samples.at(at).accepted += 1;
        if let Some(since) = self.mailboxes[mailbox as usize].sending_since {
            self.accept_latency.record(at.saturating_sub(since));
        }
        self.end_send_stall(mailbox, at);
    }

    pub(super) fn abandon(&mut self, mailbox: u32, number: u32) {
        self.ledger(mailbox).end_send(number, None);
        self.counts.abandoned += 1;
    }

    /// Records that no more messages will be sent to a mailbox.
    pub(super) fn stop_sending(&mut self, mailbox: u32, at: Duration) {
        self.end_send_stall(mailbox, at);
        self.mailboxes[mailbox as usize].has_sender_stopped = true;
    }

    pub(super) fn has_sender_stopped(&self, mailbox: u32) -> bool {
        self.mailboxes[mailbox as usize].has_sender_stopped
    }

    fn end_send_stall(&mut self, mailbox: u32, at: Duration) {
        if let Some(since) = self.mailboxes[mailbox as usize].sending_since.take() {
            self.record_stall(mailbox, since, at, "accepted");
        }
    }

    /// Records a delivery. Returns `true` if the message arrived for the first time.
    pub(super) fn deliver(&mut self, mailbox: u32, delivery: Delivery, at: Duration) -> bool {
        match self.ledger(mailbox).deliver(delivery, at) {
            Arrival::First { waiting_since, violation } => {
                self.counts.delivered += 1;
                self.samples.at(at).delivered += 1;
                if let Some(since) = waiting_since {
                    self.record_stall(mailbox, since, at, "delivered");
                }
                if let Some(violation) = violation {
                    self.record_violation(mailbox, &violation, Some(at));
                }
                return true;
            }
            Arrival::Redelivery => self.counts.redelivered += 1,
            Arrival::Invalid(violation) => self.record_violation(mailbox, &violation, Some(at)),
        }
        false
    }

    pub(super) fn record_error(&mut self, description: String, at: Duration) {
        self.samples.at(at).errors += 1;
        let has_room =
            self.errors.len() < MAX_ERROR_KINDS || self.errors.contains_key(&description);
        let key = if has_room { description } else { "other errors".to_owned() };
        *self.errors.entry(key).or_default() += 1;
    }

    /// Records that the cluster rejected the API key of the device that owns `mailbox`.
    pub(super) fn record_forgotten_device(&mut self, mailbox: u32, at: Duration) {
        if !std::mem::replace(&mut self.mailboxes[mailbox as usize].was_forgotten, true) {
            let problem = "the cluster no longer knows the device's API key";
            let violation = Violation { guarantee: Guarantee::Loss, number: None, problem };
            self.record_violation(mailbox, &violation, Some(at));
        }
    }

    pub(super) fn record_final_read(&mut self, mailbox: u32, final_read: FinalRead) {
        self.mailboxes[mailbox as usize].final_read = final_read;
    }

    pub(super) fn record_event(&mut self, source: EventSource, text: &str, at: Duration) {
        self.events.record(at, source, text);
    }

    pub(super) fn record_health(&mut self, health: ClusterHealth, at: Duration) {
        let sample = self.samples.at(at);
        sample.health = sample.health.max(Some(health));
    }

    fn record_stall(&mut self, mailbox: u32, since: Duration, at: Duration, verb: &str) {
        let stall = at.saturating_sub(since);
        self.downtime.record(mailbox, since, at);
        self.events.record_stall(since, at);
        let sample = self.samples.at(at);
        sample.longest_stall_ms = sample.longest_stall_ms.max(millis(stall));
        if stall > self.max_downtime {
            let problem = format!("no message was {verb} for {}", format_ms(millis(stall)));
            self.count_violation(mailbox, Guarantee::Downtime, &problem, Some(since));
        }
    }

    fn record_violation(&mut self, mailbox: u32, violation: &Violation, at: Option<Duration>) {
        let Violation { guarantee, number, problem } = *violation;
        let id = number.map(|number| self.generator.message_id(message_number(mailbox, number)));
        let problem = id.map_or(problem.to_owned(), |id| format!("message {id} {problem}"));
        self.count_violation(mailbox, guarantee, &problem, at);
    }

    fn count_violation(
        &mut self,
        mailbox: u32,
        guarantee: Guarantee,
        problem: &str,
        at: Option<Duration>,
    ) {
        let (count, examples) = self.violations.entry(guarantee).or_default();
        *count += 1;
        if examples.len() < MAX_EXAMPLES {
            let time = at.map(|at| format!(" at {}", format_ms(millis(at)))).unwrap_or_default();
            examples.push(format!("{}{time}: {problem}", self.mailboxes[mailbox as usize].device));
        }
    }

    pub(super) fn progress(&self, at: Duration) -> Progress {
        let waits = self.mailboxes.iter().flat_map(|m| [m.sending_since, m.ledger.waiting_since()]);
        Progress {
            accepted: self.counts.accepted,
            delivered: self.counts.delivered,
            violations: self.violations.values().map(|(count, _)| count).sum(),
            longest_stall: Duration::from_millis(self.downtime.longest_ms),
            current_stall: at.saturating_sub(waits.flatten().min().unwrap_or(at)),
        }
    }

    /// Ends the run and returns its findings.
    pub(super) fn finish(&mut self, at: Duration) -> Findings {
        let mut unread = 0;
        for number in 0..self.mailboxes.len() as u32 {
            self.end_send_stall(number, at);
            let Mailbox { ledger, final_read, .. } = &self.mailboxes[number as usize];
            let (losses, unverified) = ledger.finish(final_read);
            unread += usize::from(*final_read == FinalRead::Failed);
            if let Some(since) = ledger.waiting_since().filter(|_| unverified > 0) {
                self.record_stall(number, since, at, "delivered");
            }
            self.counts.unverified += unverified;
            for loss in &losses {
                self.counts.lost += u64::from(loss.number.is_some());
                self.record_violation(number, loss, None);
            }
        }
        let missing_evidence = if unread > 0 {
            let total = self.mailboxes.len();
            Some(format!("{unread} of {total} mailboxes could not be read at the end"))
        } else {
            (self.counts.accepted == 0).then(|| "the cluster accepted no message".to_owned())
        };
        // Extend the samples to the end of the run.
        self.samples.at(at);
        Findings {
            checks: self.checks(missing_evidence.is_some()),
            missing_evidence,
            messages: self.counts,
            accept_latency: self.accept_latency.summary(),
            events: self.events.events(),
            omitted_events: self.events.omitted,
            downtime: self.downtime.clone(),
            errors: self.errors.clone(),
            timeline: self.samples.clone(),
        }
    }

    fn checks(&self, lacks_evidence: bool) -> Vec<Check> {
        let check = |name: Guarantee| {
            let (violations, examples) = self.violations.get(&name).cloned().unwrap_or_default();
            let MessageCounts { accepted, redelivered, lost, unverified, .. } = self.counts;
            let summary = match name {
                Guarantee::Loss => {
                    let forgotten = self.mailboxes.iter().filter(|m| m.was_forgotten).count();
                    let mut summary = format!("{lost} of {accepted} accepted messages lost");
                    if unverified > 0 {
                        summary += &format!(", {unverified} not verified");
                    }
                    if forgotten > 0 {
                        summary +=
                            &format!(", {forgotten} of {} devices lost", self.mailboxes.len());
                    }
                    summary
                }
                Guarantee::Duplicates => {
                    format!("{violations} duplicated, {redelivered} redelivered as allowed")
                }
                Guarantee::Order => format!("{violations} out of order"),
                Guarantee::Integrity => format!("{violations} changed or unexpected"),
                Guarantee::Downtime => format!(
                    "longest stall {} (limit {}), {} of outages in total",
                    format_ms(self.downtime.longest_ms),
                    format_ms(millis(self.max_downtime)),
                    format_ms(self.downtime.total_ms),
                ),
            };
            let outcome = match (violations, lacks_evidence) {
                (1.., _) => Outcome::Failed,
                (0, true) => Outcome::Inconclusive,
                (0, false) => Outcome::Passed,
            };
            Check { name, outcome, summary, violations, examples }
        };
        use Guarantee::{Downtime, Duplicates, Integrity, Loss, Order};
        [Loss, Duplicates, Order, Integrity, Downtime].map(check).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn start() -> Observations {
        Observations::new(MessageGenerator::new(1), vec!["device".into()], secs(10))
    }

    /// Returns the outcomes for loss and downtime of a run with one message, which is sent at 0 s.
    fn run(accepted: u64, delivered: Option<u64>, final_read: FinalRead) -> (Outcome, Outcome) {
        let mut observations = start();
        let number = observations.start_send(0, secs(0)).unwrap();
        observations.accept(0, number, secs(accepted));
        if let Some(at) = delivered {
            let delivery = Delivery { number: Some(number), seq: 1, is_intact: true };
            observations.deliver(0, delivery, secs(at));
        }
        observations.record_final_read(0, final_read);
        let checks = observations.finish(secs(delivered.unwrap_or(accepted) + 1)).checks;
        (checks[0].outcome, checks[4].outcome)
    }

    #[test]
    fn outcome_separates_violations_from_missing_evidence() {
        use Outcome::{Failed, Inconclusive, Passed};
        assert_eq!(run(9, Some(18), FinalRead::Empty), (Passed, Passed));
        assert_eq!(run(11, Some(11), FinalRead::Empty), (Passed, Failed));
        assert_eq!(run(0, Some(11), FinalRead::Empty), (Passed, Failed));
        assert_eq!(run(0, None, FinalRead::Empty), (Failed, Passed));
        assert_eq!(run(0, None, FinalRead::Failed), (Inconclusive, Inconclusive));
        assert_eq!(run(0, Some(0), FinalRead::Failed), (Inconclusive, Inconclusive));
    }

    #[test]
    fn run_without_messages_is_inconclusive() {
        let mut observations = start();
        observations.record_final_read(0, FinalRead::Empty);
        assert_eq!(observations.finish(secs(1)).verdict(), Outcome::Inconclusive);
    }

    #[test]
    fn stall_continues_across_abandoned_messages_until_run_ends() {
        let mut observations = start();
        for at in [0, 6] {
            let number = observations.start_send(0, secs(at)).unwrap();
            observations.abandon(0, number);
        }
        let findings = observations.finish(secs(12));
        assert_eq!((findings.verdict(), findings.downtime.longest_ms), (Outcome::Failed, 12_000));
    }

    #[test]
    fn forgotten_device_fails_run_even_if_no_message_is_missing() {
        let mut observations = start();
        observations.record_forgotten_device(0, secs(1));
        observations.record_forgotten_device(0, secs(2));
        assert_eq!(observations.finish(secs(3)).checks[0].violations, 1);
    }
}
