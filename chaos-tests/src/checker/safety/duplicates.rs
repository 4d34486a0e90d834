//! Checks that no message is delivered twice within one read.
//!
//! A read is one connection or one REST response. Heliograph's client library fails over to another
//! node within the same read, so this check also detects duplicates after a session is resumed.

use std::collections::HashSet;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, ReadId},
};

/// Checks that no sequence number of a priority is delivered twice within one read. Counts
/// deliveries.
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
