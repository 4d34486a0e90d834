//! The course of a run in bounded memory: traffic, latency, stalls and events. This module performs
//! no I/O.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Range,
    time::Duration,
};

use heliograph_cluster_api::admin::ClusterHealth;
use serde::Serialize;

use crate::{
    checker::{
        availability::stalls::{MIN_OUTAGE, Stalls, millis},
        safety::messages::{Message, MessageChecker},
    },
    histogram::{LatencyHistogram, LatencySummary},
    history::{self, Fault, MailboxNumber, Maintenance, NodeRoles, NodeUsage, Operation, Phase},
};

/// The maximum number of different errors that are counted separately.
const MAX_ERROR_KINDS: usize = 30;
/// The maximum number of samples, which is about one per 3 pixels of a wide chart.
const MAX_SAMPLES: usize = 360;
/// The maximum number of marks, and of other events. The oldest ones are only counted.
const MAX_EVENTS: usize = 1_000;
/// The time by which a mark may be recorded after the start of the outage that its fault causes.
/// Marks are polled from a file, and a fault also stalls requests that had already started.
const MAX_MARK_DELAY_MS: u64 = 500;
/// The maximum length of an event's text, in characters.
const MAX_EVENT_CHARS: usize = 300;

/// The pause between two samples of a node. It must be well below the interval between scrubs, each
/// of which is seen only as a drop in a gauge.
pub(crate) const NODE_SAMPLE_INTERVAL: Duration = Duration::from_secs(4);

/// The highest values of one node during one interval of a soak test.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct NodeSample {
    /// The resource usage.
    #[serde(flatten)]
    pub usage: NodeUsage,
    /// The mean time to accept a message in microseconds, or `None` if the node accepted none.
    pub latency_micros: Option<u64>,
}

/// The totals of one node in a soak test.
#[derive(Clone, Debug, Default, Serialize)]
pub struct NodeTotals {
    /// The usage without traffic: at the start, and then after each round.
    pub at_rest: Vec<NodeUsage>,
    /// The background work of all rounds.
    pub maintenance: Maintenance,
}

/// The traffic during one interval of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Sample {
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of messages that arrived for the first time.
    pub delivered: u64,
    /// The number of failed requests and broken connections.
    pub errors: u64,
    /// The longest stall that ended in the interval, in milliseconds, or `None` if none ended.
    pub longest_stall_ms: Option<u64>,
    /// The worst health that the admin API reported, if it responded.
    pub health: Option<ClusterHealth>,
    /// The nodes that were sampled, by id. Only a soak test samples nodes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<u16, NodeSample>,
}

/// The origin of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventSource {
    /// The test injected a fault, or the operator marked one.
    Mark,
    /// The admin API showed a change, or the test repaired a fault.
    Cluster,
}

/// An event on the timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TimelineEvent {
    /// The time, in milliseconds since the start of the run.
    pub at_ms: u64,
    /// The origin of the event.
    pub source: EventSource,
    /// The description of the event.
    pub text: String,
    /// For a mark, the longest stall until the next mark, in milliseconds, or 0 without an outage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub longest_stall_ms: Option<u64>,
}

/// The traffic of a whole run, in intervals of equal length.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Samples {
    /// The length of each interval, in milliseconds. It doubles as the run gets longer.
    pub interval_ms: u64,
    /// The intervals in chronological order.
    pub samples: Vec<Sample>,
}

/// The latest events of a run.
#[derive(Debug, Default)]
struct EventLog {
    marks: VecDeque<TimelineEvent>,
    cluster: VecDeque<TimelineEvent>,
    omitted: u64,
}

/// The measurements of a whole run.
#[derive(Clone, Debug, Serialize)]
pub struct Measurements {
    /// The duration of the run, in milliseconds.
    pub duration_ms: u64,
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of messages that arrived at least once.
    pub delivered: u64,
    /// The time until a message was accepted, including retries.
    pub accept_latency: LatencySummary,
    /// The stalls and outages.
    pub stalls: Stalls,
    /// The marks and cluster events in chronological order.
    pub events: Vec<TimelineEvent>,
    /// The number of old events that are not listed.
    pub omitted_events: u64,
    /// The number of failed requests and broken connections, by description.
    pub errors: BTreeMap<String, u64>,
    /// The traffic over time.
    pub timeline: Samples,
    /// The totals of each node in a soak test, by id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<u16, NodeTotals>,
}

/// The state of the senders and the recipient of one mailbox.
#[derive(Clone, Copy, Debug, Default)]
struct Mailbox {
    in_flight: u32,
    /// The time since which a sender has been waiting for a message to be accepted.
    sending_since: Option<Duration>,
    /// The time at which the recipient came online or last received a message. `None` while the
    /// recipient is offline, and so waits for nothing.
    reading_since: Option<Duration>,
    delivered: u64,
}

/// Measures a run, one event at a time.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    pub(crate) accepted: u64,
    pub(crate) delivered: u64,
    accept_latency: LatencyHistogram,
    /// Like `accept_latency`, but since the last call of [`Self::take_recent_latency`].
    recent_latency: LatencyHistogram,
    /// The time from sending a message until its first delivery.
    deliver_latency: LatencyHistogram,
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) stalls: Stalls,
    /// The period that the histograms cover, or `None` for the whole run.
    window: Option<Range<Duration>>,
    mailboxes: HashMap<MailboxNumber, Mailbox>,
    samples: Samples,
    events: EventLog,
    nodes: BTreeMap<u16, NodeTotals>,
}

impl Timeline {
    /// Measures the next event. `message` is the message checker's result for the event.
    pub(crate) fn observe(&mut self, event: &history::Event, message: Option<Message>) {
        let at = event.at;
        match (&event.operation, event.phase, message) {
            (Operation::Send { mailbox, .. }, Phase::Invoke, _) => {
                let state = self.mailboxes.entry(*mailbox).or_default();
                state.in_flight += 1;
                state.sending_since.get_or_insert(at);
            }
            (Operation::Send { .. }, _, Some(message)) => self.on_accepted(&message, at),
            // The stall continues after a sender has given up on a message.
            (Operation::Send { mailbox, .. }, ..) => {
                self.mailboxes.entry(*mailbox).or_default().in_flight -= 1;
            }
            (Operation::Deliver(_), _, Some(message)) => self.on_delivered(&message, at),
            (Operation::Read { mailbox, .. }, phase, _) => {
                let since = &mut self.mailboxes.entry(*mailbox).or_default().reading_since;
                *since = (phase == Phase::Invoke).then(|| since.unwrap_or(at));
            }
            (Operation::FinalRead { mailbox, pending: 0 }, ..) => {
                let state = self.mailboxes.entry(*mailbox).or_default();
                state.reading_since = None;
                if let Some(since) = state.sending_since.take() {
                    self.record_stall(*mailbox, since, at);
                }
            }
            (Operation::SendAttempt { error } | Operation::ReadAttempt { error }, ..) => {
                self.samples.at(at).errors += 1;
                let has_room =
                    self.errors.len() < MAX_ERROR_KINDS || self.errors.contains_key(error);
                let key = if has_room { error.as_str() } else { "other errors" };
                *self.errors.entry(key.to_owned()).or_default() += 1;
            }
            (Operation::Health { health, .. }, ..) => self.add_health(at, *health),
            (Operation::AtRest { node, usage, .. }, ..) => {
                self.nodes.entry(*node).or_default().at_rest.push(*usage);
            }
            (Operation::Maintained { node, counts, .. }, ..) => {
                self.nodes.entry(*node).or_default().maintenance += *counts;
            }
            (Operation::Fault { fault, targets, reason }, phase, _) => {
                if let Some((source, text)) =
                    describe_fault(fault, phase, targets, reason.as_deref())
                {
                    self.events.record(at, source, &text);
                }
            }
            _ => {}
        }
    }

    fn on_accepted(&mut self, message: &Message, at: Duration) {
        self.accepted += 1;
        self.samples.at(at).accepted += 1;
        self.recent_latency.record(at.saturating_sub(message.sent_at));
        if self.is_measured(message, at) {
            self.accept_latency.record(at.saturating_sub(message.sent_at));
        }
        let state = self.mailboxes.entry(message.mailbox).or_default();
        state.in_flight -= 1;
        let next = (state.in_flight > 0).then_some(at);
        if let Some(since) = std::mem::replace(&mut state.sending_since, next) {
            self.record_stall(message.mailbox, since, at);
        }
    }

    fn on_delivered(&mut self, message: &Message, at: Duration) {
        self.delivered += 1;
        self.samples.at(at).delivered += 1;
        if self.is_measured(message, at) {
            self.deliver_latency.record(at.saturating_sub(message.sent_at));
        }
        let state = self.mailboxes.entry(message.mailbox).or_default();
        state.delivered += 1;
        if let Some((since, accepted_at)) = state.reading_since.replace(at).zip(message.accepted_at)
        {
            self.record_stall(message.mailbox, since.max(accepted_at), at);
        }
    }

    fn is_measured(&self, message: &Message, at: Duration) -> bool {
        self.window.as_ref().is_none_or(|window| message.sent_at >= window.start && at < window.end)
    }

    fn record_stall(&mut self, mailbox: MailboxNumber, since: Duration, at: Duration) {
        self.stalls.record(mailbox, since, at);
        self.events.record_stall(since, at);
        let sample = self.samples.at(at);
        let stall_ms = millis(at.saturating_sub(since));
        sample.longest_stall_ms = sample.longest_stall_ms.max(Some(stall_ms));
    }

    /// Adds an event that is not an operation of the run.
    pub(crate) fn add_event(&mut self, at: Duration, source: EventSource, text: &str) {
        self.events.record(at, source, text);
    }

    /// Adds the health that a node has reported.
    pub(crate) fn add_health(&mut self, at: Duration, health: ClusterHealth) {
        let sample = self.samples.at(at);
        sample.health = sample.health.max(Some(health));
    }

    /// Adds a sample of one node.
    pub(crate) fn add_node_sample(&mut self, at: Duration, node: u16, sample: NodeSample) {
        self.samples.at(at).add_node(node, sample);
    }

    /// Forgets the state of all mailboxes, so that new clients can reuse their numbers.
    pub(crate) fn forget_mailboxes(&mut self) {
        self.mailboxes.clear();
    }

    /// Discards the latencies and errors so far, and measures only the latencies within `window`.
    pub(crate) fn measure(&mut self, window: Range<Duration>) {
        (self.accept_latency, self.deliver_latency, self.errors) = Default::default();
        self.window = Some(window);
    }

    /// Returns the latencies until acceptance and until delivery, and the errors.
    pub(crate) fn window_results(&self) -> (LatencySummary, LatencySummary, BTreeMap<String, u64>) {
        (self.accept_latency.summary(), self.deliver_latency.summary(), self.errors.clone())
    }

    /// Returns the latency of the messages that were accepted since the previous call.
    pub(crate) fn take_recent_latency(&mut self) -> LatencySummary {
        std::mem::take(&mut self.recent_latency).summary()
    }

    /// Returns the number of messages that have arrived in a mailbox.
    pub(crate) fn delivered_to(&self, mailbox: MailboxNumber) -> u64 {
        self.mailboxes.get(&mailbox).map_or(0, |state| state.delivered)
    }

    /// Returns the start of each mailbox's stall, if the stall still continues.
    pub(crate) fn current_stalls(
        &self,
        messages: &MessageChecker,
    ) -> HashMap<MailboxNumber, Duration> {
        let senders =
            self.mailboxes.iter().filter_map(|(m, state)| Some((*m, state.sending_since?)));
        let recipients = messages.undelivered().filter_map(|(_, message)| {
            let since = self.mailboxes.get(&message.mailbox)?.reading_since?;
            Some((message.mailbox, since.max(message.accepted_at?)))
        });
        let mut stalls = HashMap::new();
        for (mailbox, since) in senders.chain(recipients) {
            let earliest = stalls.entry(mailbox).or_insert(since);
            *earliest = since.min(*earliest);
        }
        stalls
    }

    /// Ends the run at the time `at`, and returns its measurements.
    pub(crate) fn finish(&mut self, messages: &MessageChecker, at: Duration) -> Measurements {
        for (mailbox, since) in self.current_stalls(messages) {
            self.record_stall(mailbox, since, at);
        }
        // Extend the samples to the end of the run.
        self.samples.at(at);
        Measurements {
            duration_ms: millis(at),
            accepted: self.accepted,
            delivered: self.delivered,
            accept_latency: self.accept_latency.summary(),
            stalls: self.stalls.clone(),
            events: self.events.events(),
            omitted_events: self.events.omitted,
            errors: self.errors.clone(),
            timeline: self.samples.clone(),
            nodes: self.nodes.clone(),
        }
    }
}

/// Describes the start or the result of an injected fault. Returns `None` for a success without
/// details.
fn describe_fault(
    fault: &Fault,
    phase: Phase,
    targets: &[NodeRoles],
    reason: Option<&str>,
) -> Option<(EventSource, String)> {
    let result = match phase {
        Phase::Invoke if fault.is_recovery() => {
            return Some((EventSource::Cluster, fault.to_string()));
        }
        Phase::Invoke => {
            let roles = targets.iter().map(|NodeRoles { node, leader_count, replica_count }| {
                format!("; node {node} led {leader_count} of {replica_count} groups")
            });
            return Some((EventSource::Mark, format!("{fault}{}", roles.collect::<String>())));
        }
        Phase::Ok => reason.map(|_| "took effect")?,
        Phase::Fail => "was skipped",
        Phase::Unknown => "was not confirmed",
    };
    Some((EventSource::Cluster, format!("{fault} {result}: {}", reason.unwrap_or_default())))
}

impl Default for Samples {
    fn default() -> Self {
        Self { interval_ms: 1_000, samples: Vec::new() }
    }
}

impl Samples {
    /// Returns the sample that contains the time `at`.
    fn at(&mut self, at: Duration) -> &mut Sample {
        while millis(at) / self.interval_ms >= MAX_SAMPLES as u64 {
            let merge = |pair: &[Sample]| pair.iter().fold(Sample::default(), merge);
            self.samples = self.samples.chunks(2).map(merge).collect();
            self.interval_ms *= 2;
        }
        let index = (millis(at) / self.interval_ms) as usize;
        if index >= self.samples.len() {
            self.samples.resize(index + 1, Sample::default());
        }
        &mut self.samples[index]
    }
}

impl Sample {
    fn add_node(&mut self, node: u16, sample: NodeSample) {
        let highest = self.nodes.entry(node).or_default();
        highest.usage = highest.usage.max(sample.usage);
        highest.latency_micros = highest.latency_micros.max(sample.latency_micros);
    }
}

fn merge(mut a: Sample, b: &Sample) -> Sample {
    for (node, sample) in &b.nodes {
        a.add_node(*node, *sample);
    }
    Sample {
        accepted: a.accepted + b.accepted,
        delivered: a.delivered + b.delivered,
        errors: a.errors + b.errors,
        longest_stall_ms: a.longest_stall_ms.max(b.longest_stall_ms),
        health: a.health.max(b.health),
        nodes: a.nodes,
    }
}

impl EventLog {
    fn record(&mut self, at: Duration, source: EventSource, text: &str) {
        let events = match source {
            EventSource::Mark => &mut self.marks,
            EventSource::Cluster => &mut self.cluster,
        };
        if events.len() >= MAX_EVENTS {
            events.pop_front();
            self.omitted += 1;
        }
        let text = text.chars().filter(|c| !c.is_control()).take(MAX_EVENT_CHARS).collect();
        let longest_stall_ms = (source == EventSource::Mark).then_some(0);
        events.push_back(TimelineEvent { at_ms: millis(at), source, text, longest_stall_ms });
    }

    /// Counts a stall that has just ended for each mark whose period it overlaps.
    fn record_stall(&mut self, start: Duration, end: Duration) {
        let stall = end.saturating_sub(start);
        if stall < MIN_OUTAGE {
            return;
        }
        for mark in self.marks.iter_mut().rev() {
            mark.longest_stall_ms = mark.longest_stall_ms.max(Some(millis(stall)));
            if mark.at_ms <= millis(start) + MAX_MARK_DELAY_MS {
                break;
            }
        }
    }

    /// Returns all events in chronological order.
    fn events(&self) -> Vec<TimelineEvent> {
        let mut events: Vec<_> = self.marks.iter().chain(&self.cluster).cloned().collect();
        events.sort_by_key(|event| event.at_ms);
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::{
        TestOutcome,
        availability::stalls::MAX_OUTAGES,
        safety::messages::Mode,
        test_histories::{A, HistoryBuilder},
    };

    const fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn measure(builder: &mut HistoryBuilder, end: Duration) -> Measurements {
        let (mut messages, mut timeline) = (MessageChecker::new(Mode::Live), Timeline::default());
        for event in &builder.build().events {
            timeline.observe(event, messages.observe(event));
        }
        timeline.finish(&messages, end)
    }

    /// Checks the downtime of a run with one message, whose acceptance and delivery take the given
    /// numbers of seconds.
    fn downtime(is_online: bool, accept: u64, deliver: u64) -> TestOutcome {
        let mut builder = HistoryBuilder::default();
        if is_online {
            builder.read(A, 1);
        }
        builder.send(Phase::Invoke, A, 1, 1).wait(secs(accept)).send(Phase::Ok, A, 1, 1);
        builder.wait(secs(deliver)).read(A, 2).deliver(A, 2, 1, 1, 1);
        measure(&mut builder, secs(100)).stalls.check(secs(10)).outcome()
    }

    #[test]
    fn mailbox_stalls_while_sender_or_online_recipient_waits() {
        assert_eq!(downtime(true, 9, 9), TestOutcome::Passed);
        assert_eq!(downtime(true, 11, 0), TestOutcome::Failed);
        assert_eq!(downtime(true, 0, 11), TestOutcome::Failed);
        assert_eq!(downtime(false, 0, 11), TestOutcome::Passed);
        assert_eq!(Stalls::default().check(secs(10)).outcome(), TestOutcome::Inconclusive);
    }

    #[test]
    fn stall_continues_across_abandoned_messages_until_run_ends() {
        let mut builder = HistoryBuilder::default();
        for message in [1, 2] {
            builder.send(Phase::Invoke, A, 1, message).send(Phase::Unknown, A, 1, message);
            builder.wait(secs(5));
        }
        assert_eq!(measure(&mut builder, secs(12)).stalls.longest_ms, 11_990);
    }

    #[test]
    fn missing_message_stalls_its_mailbox_until_mailbox_is_empty() {
        for (pending, outages) in [(0, 0), (1, 1)] {
            let mut builder = HistoryBuilder::default();
            builder.read(A, 1).send_ok(A, 1, 1).final_read(A, pending);
            assert_eq!(measure(&mut builder, secs(20)).stalls.outages.len(), outages);
        }
    }

    #[test]
    fn injected_fault_is_marked_with_its_stall() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).fault(Fault::Kill { nodes: vec![2] }).send(Phase::Invoke, A, 1, 2);
        builder.wait(secs(3)).send(Phase::Ok, A, 1, 2).fault(Fault::Restart { nodes: vec![2] });
        let measurements = measure(&mut builder, secs(4));
        let [kill, restart] = &measurements.events[..] else { panic!("{measurements:?}") };
        assert_eq!((kill.text.as_str(), kill.longest_stall_ms), ("kill of node 2", Some(3_010)));
        assert_eq!(restart.source, EventSource::Cluster);
        let accepted: Vec<_> = measurements.timeline.samples.iter().map(|s| s.accepted).collect();
        assert_eq!(accepted, [1, 0, 0, 1, 0]);
    }

    #[test]
    fn latency_window_excludes_messages_of_warm_up_and_late_responses() {
        let (mut messages, mut timeline) = (MessageChecker::new(Mode::Live), Timeline::default());
        timeline.measure(secs(1)..secs(2));
        let mut builder = HistoryBuilder::default();
        builder.send(Phase::Invoke, A, 1, 1).wait(secs(1)).send(Phase::Ok, A, 1, 1);
        builder.send_ok(A, 1, 2).send(Phase::Invoke, A, 1, 3).wait(secs(1)).send(
            Phase::Ok,
            A,
            1,
            3,
        );
        for event in &builder.build().events {
            timeline.observe(event, messages.observe(event));
        }
        assert_eq!((timeline.accepted, timeline.accept_latency.summary().count), (3, 1));
    }

    #[test]
    fn stall_counts_for_each_mark_that_it_overlaps() {
        let mut log = EventLog::default();
        let stalls = [(0, 0, 0), (10_100, 10, 16), (20_000, 15, 22), (30_000, 30, 32)];
        for (mark_ms, start, end) in stalls {
            log.record(Duration::from_millis(mark_ms), EventSource::Mark, "fault");
            log.record_stall(secs(start), secs(end));
        }
        let stalls: Vec<_> = log.events().iter().map(|mark| mark.longest_stall_ms).collect();
        assert_eq!(stalls, [0, 7_000, 7_000, 2_000].map(Some));
    }

    #[test]
    fn week_long_run_keeps_its_totals_in_bounded_memory() {
        let (mut samples, mut downtime) = (Samples::default(), Stalls::default());
        let mut log = EventLog::default();
        log.record(secs(0), EventSource::Mark, "start");
        downtime.record(A, secs(0), secs(50));
        for at in (1..=2_016).map(|step| secs(300 * step)) {
            samples.at(at).accepted += 1;
            downtime.record(A, at, at + secs(2));
            log.record(at, EventSource::Cluster, "election");
        }
        assert!(samples.samples.len() <= MAX_SAMPLES);
        assert_eq!(samples.samples.iter().map(|sample| sample.accepted).sum::<u64>(), 2_016);
        assert_eq!((downtime.outages.len(), downtime.total_ms), (MAX_OUTAGES, 4_082_000));
        assert_eq!(downtime.outages[0].longest_stall_ms, 50_000);
        let events = log.events();
        assert_eq!((events.len(), events[0].text.as_str()), (MAX_EVENTS + 1, "start"));
    }
}
