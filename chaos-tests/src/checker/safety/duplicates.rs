//! Checks that a recipient never receives the same message twice in one session.
//!
//! A session (also called a read) is one WebSocket connection or one REST response. When
//! Heliograph's client library moves to another node, the session continues. So this check also
//! detects duplicates after such a failover.

use std::collections::HashSet;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, ReadId},
};

/// Checks that a recipient never receives the same combination of priority and sequence number
/// twice in one session (a WebSocket connection or a REST response).
///
/// The result's `checked_count` is the number of deliveries.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("duplicates");
    let mut seen: HashSet<(ReadId, u8, u64)> = HashSet::new();
    for event in &history.events {
        let Operation::Deliver { mailbox, read_id, priority, seq, .. } = event.operation else {
            continue;
        };
        result.checked_count += 1;
        if !seen.insert((read_id, priority, seq)) {
            result.add_anomaly(Anomaly::Duplicated { mailbox, priority, seq });
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Event, Integrity, MailboxNumber, Phase};

    fn deliver(read_id: u64, seq: u64) -> Event {
        let operation = Operation::Deliver {
            mailbox: MailboxNumber(1),
            read_id: ReadId(read_id),
            priority: 1,
            seq,
            message: None,
            integrity: Integrity::Intact,
        };
        Event { at: std::time::Duration::ZERO, process: 1, phase: Phase::Ok, operation }
    }

    #[test]
    fn duplicate_is_reported_only_within_one_read() {
        let events = vec![deliver(1, 1), deliver(1, 2), deliver(2, 1)];
        assert!(check(&History { events: events.clone() }).passed());
        let mut events = events;
        events.push(deliver(1, 1));
        let result = check(&History { events });
        let duplicate = Anomaly::Duplicated { mailbox: MailboxNumber(1), priority: 1, seq: 1 };
        assert_eq!((result.anomaly_count, result.anomalies), (1, vec![duplicate]));
        assert!(!super::check(&History::default()).passed(), "an empty history should not pass");
    }
}
