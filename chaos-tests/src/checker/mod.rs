//! Verdicts over a history: pure functions, no clock, no I/O.
//!
//! * [`total_queue`]: nothing accepted is lost, nothing comes back after its acknowledgement was
//!   answered, nothing appears that was not sent.
//! * [`order`]: per mailbox and priority the numbers come in order, without gaps, and in the order
//!   in which the relay accepted them.
//! * [`once`]: within one reading nothing comes twice.
//! * [`liveness`]: how long traffic stood still after a fault, and whether remedies worked.
//! * [`answered`]: every message was accepted or refused before its sender gave up.
//! * [`owner`]: no node acts as leader after another did in a newer term.
//! * [`health`]: status says `healthy` only while any one node could be lost.
//! * [`replicas`]: all replicas of a group hold the same.
//! * [`live`]: frames of live streams come as they were sent, to whom they were sent.
//! * [`registration`]: a key that was given out is taken everywhere.
//! * [`told`]: what entities of different shards tell each other arrives once.
//! * [`sums`]: what entities of different shards give each other adds up.
//! * [`logs`]: no node logged an error that is not expected.
//! * [`resources`]: no node uses more in the end than its share.
//! * [`coverage`]: the faults really happened, and hit leaders and others.
//!
//! [`patience`] measures how long senders waited.
//!
//! A check that counted nothing has shown nothing: it is not a pass, it is *unknown*.

pub mod answered;
pub mod coverage;
mod expectation;
pub mod health;
pub mod live;
pub mod liveness;
pub mod logs;
pub mod once;
pub mod order;
pub mod owner;
pub mod patience;
mod pause;
pub mod registration;
pub mod replicas;
pub mod resources;
mod restored;
pub mod sums;
pub mod told;
pub mod total_queue;
mod verdict;

#[cfg(test)]
pub(crate) mod histories;

pub use self::{
    expectation::{DEFAULT_MEMORY_SLACK, Expectation, RequiredFault},
    pause::Downtime,
    verdict::{Anomaly, CheckResult, CoverageGap, Validity, Verdict},
};
use crate::history::History;

/// Whether a history that goes on shows already that a promise was broken. What is missing may still
/// come.
pub fn has_anomaly_so_far(history: &History) -> bool {
    let mut recovery = CheckResult::new("back");
    liveness::check_recovery(history, &mut recovery);
    recovery.anomaly_count > 0 || has_permanent_anomaly(history)
}

/// The same, but for what a machine does that is merely slow.
pub fn has_permanent_anomaly(history: &History) -> bool {
    let adjusted = &restored::mark_indeterminate(history);
    let checks = [
        total_queue::check(adjusted),
        order::check(adjusted),
        once::check(history),
        owner::check(history),
        registration::check(adjusted),
    ];
    let may_resolve = |anomaly: &Anomaly| {
        matches!(anomaly, Anomaly::Lost { .. } | Anomaly::NotDrained { .. } | Anomaly::Gap { .. })
    };
    checks.iter().flat_map(|result| &result.anomalies).any(|anomaly| !may_resolve(anomaly))
}

/// Runs every check. Those beyond the first four count where the run showed them something, and
/// where the expectation says that it had to.
pub fn check(history: &History, expectation: &Expectation) -> Verdict {
    let (liveness, downtimes) = liveness::check(history, expectation);
    // What a cluster that was restored has to have kept.
    let adjusted = &restored::mark_indeterminate(history);
    let mut checks =
        vec![total_queue::check(adjusted), order::check(adjusted), once::check(history), liveness];
    let optional = [
        answered::check(history),
        owner::check(history),
        health::check(history),
        replicas::check(history),
        live::check(history),
        registration::check(adjusted),
        told::check(adjusted),
        sums::check(adjusted),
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
