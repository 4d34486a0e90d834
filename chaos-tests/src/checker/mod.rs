//! Verdicts over a history: pure functions, no clock, no I/O.
//!
//! * [`safety::total_queue`]: nothing accepted is lost, nothing comes back after its acknowledgement was
//!   answered, nothing appears that was not sent.
//! * [`safety::order`]: per mailbox and priority the numbers come in order, without gaps, and in the order
//!   in which the relay accepted them.
//! * [`safety::duplicates`]: within one reading nothing comes twice.
//! * [`availability::liveness`]: how long traffic stood still after a fault, and whether remedies worked.
//! * [`availability::completion`]: every message was accepted or refused before its sender gave up.
//! * [`safety::single_leader`]: no node acts as leader after another did in a newer term.
//! * [`availability::health`]: status says `healthy` only while any one node could be lost.
//! * [`safety::replicas`]: all replicas of a group hold the same.
//! * [`safety::live_stream`]: frames of live streams come as they were sent, to whom they were sent.
//! * [`safety::registration`]: a key that was given out is taken everywhere.
//! * [`safety::entity_delivery`]: what entities of different shards tell each other arrives once.
//! * [`safety::bank`]: what entities of different shards give each other adds up.
//! * [`logs`]: no node logged an error that is not expected.
//! * [`resources`]: no node uses more in the end than its share.
//! * [`coverage`]: the faults really happened, and hit leaders and others.
//!
//! [`availability::latency`] measures how long senders waited.
//!
//! A check that counted nothing has shown nothing: it is not a pass, it is *unknown*.

pub mod coverage;
mod expectation;
pub mod logs;
pub mod resources;
mod restore_window;
mod verdict;

pub mod availability;
pub mod safety;
#[cfg(test)]
pub(crate) mod test_histories;

pub use self::{
    availability::downtime::Downtime,
    expectation::{DEFAULT_MEMORY_SLACK, Expectation, RequiredFault},
    verdict::{Anomaly, CheckResult, CoverageGap, Validity, Verdict},
};
use crate::history::History;

/// Whether a history that goes on shows already that a promise was broken. What is missing may still
/// come.
pub fn has_anomaly_so_far(history: &History) -> bool {
    let mut recovery = CheckResult::new("back");
    availability::liveness::check_recovery(history, &mut recovery);
    recovery.anomaly_count > 0 || has_permanent_anomaly(history)
}

/// The same, but for what a machine does that is merely slow.
pub fn has_permanent_anomaly(history: &History) -> bool {
    let adjusted = &restore_window::mark_indeterminate(history);
    let checks = [
        safety::total_queue::check(adjusted),
        safety::order::check(adjusted),
        safety::duplicates::check(history),
        safety::single_leader::check(history),
        safety::registration::check(adjusted),
    ];
    let may_resolve = |anomaly: &Anomaly| {
        matches!(anomaly, Anomaly::Lost { .. } | Anomaly::NotDrained { .. } | Anomaly::Gap { .. })
    };
    checks.iter().flat_map(|result| &result.anomalies).any(|anomaly| !may_resolve(anomaly))
}

/// Runs every check. Those beyond the first four count where the run showed them something, and
/// where the expectation says that it had to.
pub fn check(history: &History, expectation: &Expectation) -> Verdict {
    let (liveness, downtimes) = availability::liveness::check(history, expectation);
    // What a cluster that was restored has to have kept.
    let adjusted = &restore_window::mark_indeterminate(history);
    let mut checks = vec![
        safety::total_queue::check(adjusted),
        safety::order::check(adjusted),
        safety::duplicates::check(history),
        liveness,
    ];
    let optional = [
        availability::completion::check(history),
        safety::single_leader::check(history),
        availability::health::check(history),
        safety::replicas::check(history),
        safety::live_stream::check(history),
        safety::registration::check(adjusted),
        safety::entity_delivery::check(adjusted),
        safety::bank::check(adjusted),
        logs::check(history),
        resources::check(history, expectation),
        coverage::check(history, expectation),
    ];
    let is_relevant = |result: &CheckResult| {
        expectation.require_all_checks
            || result.checked_count > 0
            || result.anomaly_count > 0
            || !result.coverage_gaps.is_empty()
    };
    checks.extend(optional.into_iter().filter(is_relevant));
    Verdict { checks, downtimes }
}
