//! The course of a run in bounded memory: traffic, outages and events. This module performs no I/O.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use heliograph_cluster_api::admin::ClusterHealth;
use serde::Serialize;

/// The shortest stall that counts as an outage. A healthy cluster responds within milliseconds.
pub(super) const MIN_OUTAGE: Duration = Duration::from_secs(1);
/// The maximum number of samples, which is about one per 3 pixels of a wide chart.
const MAX_SAMPLES: usize = 360;
/// The maximum number of outages that are listed. The shortest ones are only counted.
const MAX_OUTAGES: usize = 500;
/// The maximum number of marks, and of other events. The oldest ones are only counted.
const MAX_EVENTS: usize = 1_000;
/// The time by which a mark may be recorded after the start of the outage that its fault causes.
/// Marks are polled from a file, and a fault also stalls requests that had already started.
const MAX_MARK_DELAY_MS: u64 = 500;
/// The maximum length of an event's text, in characters.
const MAX_EVENT_CHARS: usize = 300;

/// The traffic during one interval of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Sample {
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of messages that arrived for the first time.
    pub delivered: u64,
    /// The number of failed requests and broken connections.
    pub errors: u64,
    /// The longest stall that ended in the interval, in milliseconds.
    pub longest_stall_ms: u64,
    /// The worst health that the admin API reported, if it responded.
    pub health: Option<ClusterHealth>,
}

/// A period in which at least one mailbox was stalled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Outage {
    /// The start, in milliseconds since the start of the run.
    pub start_ms: u64,
    /// The end, in milliseconds since the start of the run.
    pub end_ms: u64,
    /// The longest stall of a single mailbox, in milliseconds.
    pub longest_stall_ms: u64,
    /// The numbers of the stalled mailboxes.
    pub mailboxes: BTreeSet<u32>,
}

/// The origin of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EventSource {
    /// The operator or a script marked the event.
    Mark,
    /// The admin API showed a change.
    Cluster,
}

/// An event on the timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Event {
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

/// The stalls of a run. A mailbox stalls while its sender waits for a message to be accepted, or
/// while its recipient waits for an accepted message and nothing arrives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Downtime {
    /// The longest stall of a single mailbox, in milliseconds.
    pub longest_ms: u64,
    /// The total duration of all outages, in milliseconds.
    pub total_ms: u64,
    /// The outages in chronological order.
    pub outages: Vec<Outage>,
    /// The number of short outages that are not listed.
    pub omitted_outages: u64,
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
pub(super) struct EventLog {
    marks: VecDeque<Event>,
    cluster: VecDeque<Event>,
    pub(super) omitted: u64,
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl Default for Samples {
    fn default() -> Self {
        Self { interval_ms: 1_000, samples: Vec::new() }
    }
}

impl Samples {
    /// Returns the sample that contains the time `at`.
    pub(super) fn at(&mut self, at: Duration) -> &mut Sample {
        while millis(at) / self.interval_ms >= MAX_SAMPLES as u64 {
            let merge = |pair: &[Sample]| pair.iter().copied().fold(Sample::default(), merge);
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

fn merge(a: Sample, b: Sample) -> Sample {
    Sample {
        accepted: a.accepted + b.accepted,
        delivered: a.delivered + b.delivered,
        errors: a.errors + b.errors,
        longest_stall_ms: a.longest_stall_ms.max(b.longest_stall_ms),
        health: a.health.max(b.health),
    }
}

impl Downtime {
    /// Records a stall of one mailbox. Stalls must be recorded in the order of their ends.
    pub(super) fn record(&mut self, mailbox: u32, start: Duration, end: Duration) {
        let stall = end.saturating_sub(start);
        self.longest_ms = self.longest_ms.max(millis(stall));
        if stall < MIN_OUTAGE {
            return;
        }
        let mut outage = Outage {
            start_ms: millis(start),
            end_ms: millis(end),
            longest_stall_ms: millis(stall),
            mailboxes: BTreeSet::from([mailbox]),
        };
        while let Some(earlier) = self.outages.pop_if(|last| last.end_ms >= outage.start_ms) {
            self.total_ms -= earlier.end_ms - earlier.start_ms;
            outage.start_ms = outage.start_ms.min(earlier.start_ms);
            outage.longest_stall_ms = outage.longest_stall_ms.max(earlier.longest_stall_ms);
            outage.mailboxes.extend(earlier.mailboxes);
        }
        if self.outages.len() >= MAX_OUTAGES {
            let indexes = 0..self.outages.len();
            let shortest = indexes.min_by_key(|index| self.outages[*index].longest_stall_ms);
            self.outages.remove(shortest.expect("the list is full"));
            self.omitted_outages += 1;
        }
        self.total_ms += outage.end_ms - outage.start_ms;
        self.outages.push(outage);
    }
}

impl EventLog {
    pub(super) fn record(&mut self, at: Duration, source: EventSource, text: &str) {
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
        events.push_back(Event { at_ms: millis(at), source, text, longest_stall_ms });
    }

    /// Counts a stall that has just ended for each mark whose period it overlaps.
    pub(super) fn record_stall(&mut self, start: Duration, end: Duration) {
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
    pub(super) fn events(&self) -> Vec<Event> {
        let mut events: Vec<_> = self.marks.iter().chain(&self.cluster).cloned().collect();
        events.sort_by_key(|event| event.at_ms);
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn overlapping_stalls_form_one_outage() {
        let mut downtime = Downtime::default();
        for (mailbox, start, end) in [(0, 1, 1), (1, 11, 12), (2, 13, 15), (3, 10, 16), (1, 30, 32)]
        {
            downtime.record(mailbox, secs(start), secs(end));
        }
        assert_eq!((downtime.longest_ms, downtime.total_ms), (6_000, 8_000));
        let mailboxes: Vec<_> = downtime.outages.iter().map(|o| o.mailboxes.len()).collect();
        assert_eq!(mailboxes, [3, 1]);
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
        let (mut samples, mut downtime) = (Samples::default(), Downtime::default());
        let mut log = EventLog::default();
        log.record(secs(0), EventSource::Mark, "start");
        downtime.record(0, secs(0), secs(50));
        for at in (1..=2_016).map(|step| secs(300 * step)) {
            samples.at(at).accepted += 1;
            downtime.record(0, at, at + secs(2));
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
