//! Checks that every send eventually completes.

use std::collections::BTreeMap;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{Fault, History, MailboxNumber, MessageNumber, Operation, Phase},
};

/// Checks that the relay accepted or definitely rejected each message before its sender stopped
/// retrying. Senders retry for longer than any fault lasts, but not for as long as an operator may
/// need for a recovery guide. The result counts the completed sends.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("completion");
    let mut in_flight: BTreeMap<MessageNumber, MailboxNumber> = BTreeMap::new();
    let mut is_recovering = false;
    for event in &history.events {
        if let Operation::Fault { fault, .. } = &event.operation {
            is_recovering = match fault {
                Fault::Incident { .. } | Fault::GuideStep { .. } => true,
                Fault::FollowGuide => event.phase == Phase::Invoke,
                _ => is_recovering,
            };
        }
        let Operation::Send { mailbox, message, .. } = &event.operation else { continue };
        match event.phase {
            Phase::Invoke | Phase::Unknown if is_recovering => drop(in_flight.remove(message)),
            Phase::Invoke => drop(in_flight.insert(*message, *mailbox)),
            Phase::Ok | Phase::Fail => {
                result.checked_count += u64::from(in_flight.remove(message).is_some())
            }
            // The sender does not know whether the relay accepted this message. That does not count
            // as a completed send, so keep the message in `in_flight`.
            Phase::Unknown => {}
        }
    }
    for (message, mailbox) in in_flight {
        result.add_anomaly(Anomaly::Incomplete { mailbox, message });
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::{
        TestOutcome,
        test_histories::{A, HistoryBuilder, append_op},
    };

    #[test]
    fn send_without_response_is_reported() {
        let valid = HistoryBuilder::default().send_ok(A, 1, 1).send_ok(A, 1, 2).build();
        assert!(check(&valid).passed());
        let send = Operation::Send { mailbox: A, priority: 1, message: MessageNumber(3) };
        let invoked = append_op(valid, Phase::Invoke, send.clone());
        let incomplete = Anomaly::Incomplete { mailbox: A, message: MessageNumber(3) };
        assert_eq!(check(&invoked).anomalies, [incomplete]);
        assert!(!check(&append_op(invoked.clone(), Phase::Unknown, send.clone())).passed());
        assert!(check(&append_op(invoked, Phase::Ok, send)).passed());
        assert_eq!(check(&History::default()).outcome(), TestOutcome::Inconclusive);
    }

    #[test]
    fn send_may_time_out_only_until_operator_has_followed_guide() {
        let mut builder = HistoryBuilder::default();
        builder.send(Phase::Invoke, A, 1, 1);
        builder
            .fault(Fault::Incident { guide: crate::faults::Guide::LostQuorum, nodes: [1, 2, 3] });
        builder.send(Phase::Unknown, A, 1, 1).send(Phase::Invoke, A, 1, 2);
        builder.fault(Fault::FollowGuide).send(Phase::Unknown, A, 1, 2);
        builder.send(Phase::Invoke, A, 1, 3).send(Phase::Unknown, A, 1, 3);
        let incomplete = Anomaly::Incomplete { mailbox: A, message: MessageNumber(3) };
        assert_eq!(check(&builder.build()).anomalies, [incomplete]);
    }
}
