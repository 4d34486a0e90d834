//! Computes per-second statistics, totals and fault intervals from a history.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::Serialize;

use crate::{
    checker::{Verdict, availability::latency},
    history::{Fault, History, MessageNumber, Operation, Phase},
};

/// The maximum length of a time series in seconds (one week).
const MAX_SECONDS: usize = 7 * 24 * 3600;

/// The statistics of one second of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SecondStats {
    /// The number of messages accepted in this second.
    pub accepted: u32,
    /// The number of messages delivered in this second.
    pub delivered: u32,
    /// The median latency of the accepted messages, in milliseconds.
    pub p50_ms: u32,
    /// The maximum latency of the accepted messages, in milliseconds.
    pub max_ms: u32,
}

/// The per-second statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TimeSeries {
    /// One entry per second since the start of the run.
    pub seconds: Vec<SecondStats>,
}

/// The period for which a fault was active, from its injection until the recovery action completed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FaultSpan {
    /// The time at which the fault was injected.
    pub(super) start: Duration,
    /// The time at which the action that ends the fault, such as a restart, completed.
    pub(super) end: Duration,
    /// A short description of the fault, such as `kill of [2]`.
    pub(super) label: String,
    /// Whether the fault took effect (`installed`), could not be injected (`skipped`) or could not
    /// be confirmed (`indeterminate`).
    pub(super) outcome: &'static str,
    /// The target nodes and the number of groups that each led.
    pub(super) targets: String,
    /// The evidence that the fault took effect, or the reason why it did not.
    pub(super) evidence: String,
}

/// The totals and latency statistics of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct RunSummary {
    /// The duration of the run, in seconds.
    pub seconds: u64,
    /// The number of messages sent.
    pub sent: u64,
    /// The number of messages accepted.
    pub accepted: u64,
    /// The number of deliveries, including redeliveries.
    pub delivered: u64,
    /// The number of messages for which an acknowledgement was sent.
    pub acknowledged: u64,
    /// The number of live stream frames received.
    pub live: u64,
    /// The number of devices registered by the background workload.
    pub registered: u64,
    /// The accept latency in milliseconds, as `[p50, p99, max]`.
    pub accept_latency_ms: [u64; 3],
    /// Downtime statistics for each kind of fault. For each injected fault, the statistics use the
    /// mailbox with the longest downtime.
    pub recovery: BTreeMap<String, RecoveryStats>,
}

/// Statistics on the downtime after faults of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct RecoveryStats {
    /// The number of faults of this kind after which downtime was measured.
    pub count: usize,
    /// The median downtime, in milliseconds.
    pub p50_ms: u64,
    /// The 99th percentile downtime, in milliseconds.
    pub p99_ms: u64,
    /// The longest downtime, in milliseconds.
    pub max_ms: u64,
}

impl TimeSeries {
    /// Computes the time series of a history.
    pub fn from_history(history: &History) -> Self {
        let end = history.events.last().map_or(0, |event| event.at.as_secs() as usize + 1);
        let mut seconds = vec![SecondStats::default(); end.min(MAX_SECONDS)];
        let mut latencies: Vec<Vec<u32>> = vec![Vec::new(); seconds.len()];
        let mut invoked_at: HashMap<MessageNumber, Duration> = HashMap::new();
        for event in &history.events {
            let index = event.at.as_secs() as usize;
            let Some(second) = seconds.get_mut(index) else { break };
            match (&event.operation, event.phase) {
                (Operation::Send { message, .. }, Phase::Invoke) => {
                    invoked_at.insert(*message, event.at);
                }
                (Operation::Send { message, .. }, Phase::Ok) => {
                    second.accepted += 1;
                    let latency_ms = invoked_at.remove(message).map_or(0, |invoked_at| {
                        u32::try_from((event.at - invoked_at).as_millis()).unwrap_or(u32::MAX)
                    });
                    latencies[index].push(latency_ms);
                }
                (Operation::Deliver { .. }, _) => second.delivered += 1,
                _ => {}
            }
        }
        for (second, mut latencies) in seconds.iter_mut().zip(latencies) {
            latencies.sort_unstable();
            second.p50_ms = latencies.get(latencies.len() / 2).copied().unwrap_or(0);
            second.max_ms = latencies.last().copied().unwrap_or(0);
        }
        Self { seconds }
    }
}

impl RunSummary {
    /// Computes the summary of a history and its verdict.
    pub fn from_history(history: &History, verdict: &Verdict) -> Self {
        let count = |weight: &dyn Fn(&Operation, Phase) -> u64| {
            history.events.iter().map(|event| weight(&event.operation, event.phase)).sum::<u64>()
        };
        let sends = |expected| {
            count(&move |operation, phase| {
                u64::from(phase == expected && matches!(operation, Operation::Send { .. }))
            })
        };
        let latencies = latency::accept_latency(history, Duration::ZERO);
        let mut pauses: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for pause in &verdict.downtimes {
            let millis = pause.worst_mailbox.as_millis() as u64;
            pauses.entry(pause.fault.kind().to_owned()).or_default().push(millis);
        }
        Self {
            seconds: history.events.last().map_or(0, |event| event.at.as_secs()),
            sent: sends(Phase::Invoke),
            accepted: sends(Phase::Ok),
            delivered: count(&|operation, _| {
                u64::from(matches!(operation, Operation::Deliver { .. }))
            }),
            acknowledged: count(&|operation, phase| match operation {
                Operation::Acknowledge { messages, .. } if phase == Phase::Invoke => {
                    messages.len() as u64
                }
                _ => 0,
            }),
            live: count(&|operation, _| {
                u64::from(matches!(operation, Operation::ReceiveLive { .. }))
            }),
            registered: count(&|operation, phase| {
                u64::from(phase == Phase::Ok && matches!(operation, Operation::Register { .. }))
            }),
            accept_latency_ms: [latencies.p50, latencies.p99, latencies.max]
                .map(|wait| wait.as_millis() as u64),
            recovery: pauses
                .into_iter()
                .map(|(kind, pauses)| (kind, recovery_stats(pauses)))
                .collect(),
        }
    }
}

fn recovery_stats(mut pauses: Vec<u64>) -> RecoveryStats {
    pauses.sort_unstable();
    let at = |percent: usize| pauses.get((pauses.len() - 1) * percent / 100).copied().unwrap_or(0);
    RecoveryStats { count: pauses.len(), p50_ms: at(50), p99_ms: at(99), max_ms: at(100) }
}

/// Returns the period for which each fault was active. A period ends when the next recovery action,
/// such as a restart, completes.
pub(super) fn fault_spans(history: &History) -> Vec<FaultSpan> {
    let mut spans: Vec<FaultSpan> = Vec::new();
    let mut active: Vec<usize> = Vec::new();
    for event in &history.events {
        let Operation::Fault { fault, targets, reason: evidence } = &event.operation else {
            continue;
        };
        match event.phase {
            Phase::Invoke if !fault.is_recovery() => {
                let targets = targets.iter().map(|hit| {
                    format!(
                        "node {} (led {} of {} groups)",
                        hit.node, hit.leader_count, hit.replica_count
                    )
                });
                active.push(spans.len());
                spans.push(FaultSpan {
                    start: event.at,
                    end: event.at,
                    label: fault.to_string(),
                    outcome: "indeterminate",
                    targets: targets.collect::<Vec<_>>().join(", "),
                    evidence: String::new(),
                });
            }
            Phase::Invoke => {}
            phase if fault.is_recovery() => {
                let _ = phase;
                for span in active.drain(..) {
                    spans[span].end = event.at;
                }
            }
            phase => {
                let Some(span) = spans.last_mut() else { continue };
                span.end = event.at;
                span.evidence = evidence.clone().unwrap_or_default();
                span.outcome = match phase {
                    Phase::Ok => "installed",
                    Phase::Fail => "skipped",
                    Phase::Invoke | Phase::Unknown => "indeterminate",
                };
                let is_one_shot =
                    matches!(fault, Fault::Upgrade { .. } | Fault::Drain { .. } | Fault::Renew);
                let is_ongoing = !is_one_shot && phase != Phase::Fail;
                if !is_ongoing {
                    active.pop();
                }
            }
        }
    }
    spans
}
