//! Measures the latency from a message's first send attempt until it is accepted.

use std::{collections::HashMap, fmt, ops::Range, time::Duration};

use crate::history::{History, MessageNumber, Operation, Phase};

/// Statistics on the time until messages were accepted, including retries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AcceptLatency {
    /// The number of messages measured.
    pub count: usize,
    /// The median latency.
    pub p50: Duration,
    /// The 99th percentile latency.
    pub p99: Duration,
    /// The maximum latency.
    pub max: Duration,
    /// The number of messages that took longer than 1 s.
    pub over_one_second: usize,
}

impl fmt::Display for AcceptLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} messages: p50 {} ms, p99 {} ms, max {} ms, {} over 1 s",
            self.count,
            self.p50.as_millis(),
            self.p99.as_millis(),
            self.max.as_millis(),
            self.over_one_second
        )
    }
}

/// Measures the latency of sends invoked at or after `from`. A send that never completed counts as
/// lasting until the end of the history.
pub fn accept_latency(history: &History, from: Duration) -> AcceptLatency {
    accept_latency_during(history, from..Duration::MAX)
}

/// Measures the latency of sends invoked during `period`, even if they completed later.
pub(super) fn accept_latency_during(history: &History, period: Range<Duration>) -> AcceptLatency {
    let mut in_flight: HashMap<MessageNumber, Duration> = HashMap::new();
    let mut latencies = Vec::new();
    for event in &history.events {
        let Operation::Send { message, .. } = event.operation else { continue };
        match event.phase {
            Phase::Invoke if period.contains(&event.at) => {
                in_flight.insert(message, event.at);
            }
            Phase::Ok | Phase::Fail => {
                latencies
                    .extend(in_flight.remove(&message).map(|started_at| event.at - started_at));
            }
            Phase::Invoke | Phase::Unknown => {}
        }
    }
    let end = history.events.last().map_or(period.start, |event| event.at);
    latencies.extend(in_flight.values().map(|started_at| end - *started_at));
    latencies.sort();
    let Some(max) = latencies.last().copied() else { return AcceptLatency::default() };
    let percentile = |percent: usize| latencies[(latencies.len() - 1) * percent / 100];
    let over_one_second =
        latencies.iter().filter(|latency| **latency > Duration::from_secs(1)).count();
    AcceptLatency {
        count: latencies.len(),
        p50: percentile(50),
        p99: percentile(99),
        max,
        over_one_second,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Event, MailboxNumber};

    fn send(at: u64, phase: Phase, message: u64) -> Event {
        let mailbox = MailboxNumber(0);
        let operation = Operation::Send { mailbox, priority: 1, message: MessageNumber(message) };
        Event { at: Duration::from_millis(at), process: 1, phase, operation }
    }

    #[test]
    fn max_latency_includes_unfinished_sends() {
        let mut events = vec![
            send(0, Phase::Invoke, 1),
            send(5_000, Phase::Ok, 1),
            send(6_000, Phase::Invoke, 2),
            send(6_010, Phase::Ok, 2),
            send(7_000, Phase::Invoke, 3),
            send(8_500, Phase::Ok, 3),
        ];
        let from = Duration::from_secs(6);
        let latency = super::accept_latency(&History { events: events.clone() }, from);
        assert_eq!((latency.count, latency.over_one_second), (2, 1));
        assert_eq!(latency.max, Duration::from_millis(1_500));
        events.push(send(9_000, Phase::Invoke, 4));
        events.push(send(19_000, Phase::Invoke, 5));
        let latency = super::accept_latency(&History { events }, from);
        assert_eq!(latency.max, Duration::from_secs(10));
        assert_eq!(super::accept_latency(&History::default(), from), AcceptLatency::default());
    }
}
