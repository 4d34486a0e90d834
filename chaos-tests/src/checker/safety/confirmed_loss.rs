//! Finds the losses that an operator has confirmed, and checks that no confirmation works twice.
//!
//! A confirmation covers the writes that one incident put at risk, and nothing else. The other
//! checks then treat only those writes as optional, and still report every other loss.

use std::{
    collections::{HashMap, HashSet},
    ops::Range,
};

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, LossScope, Operation, Phase},
};

/// Checks that each plan id was accepted at most once. The result counts the confirmations.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("confirmations");
    let mut used = HashSet::new();
    for event in &history.events {
        let Operation::ConfirmLoss { plan, .. } = &event.operation else { continue };
        result.checked_count += 1;
        if let Some(plan) = plan.as_ref().filter(|plan| !used.insert(*plan)) {
            result.add_anomaly(Anomaly::ConfirmationReused { plan: plan.clone() });
        }
    }
    result
}

/// Returns the indexes of the events that each incident put at risk, by incident.
pub(crate) fn periods_at_risk(history: &History) -> HashMap<u32, Range<usize>> {
    let mut periods = HashMap::new();
    for (index, event) in history.events.iter().enumerate() {
        if let Operation::AtRisk { incident } = event.operation {
            let period = periods.entry(incident).or_insert(index..index);
            if event.phase == Phase::Ok {
                period.end = index;
            }
        }
    }
    periods
}

/// Returns the indexes of the events that each confirmation covers, and the kinds of writes.
pub(crate) fn confirmed_periods(history: &History) -> Vec<(Range<usize>, LossScope)> {
    let periods = periods_at_risk(history);
    let confirmed = history.events.iter().filter_map(|event| match &event.operation {
        Operation::ConfirmLoss { incident, scope, .. } => {
            Some((periods.get(incident)?.clone(), *scope))
        }
        _ => None,
    });
    confirmed.collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        checker::{
            Expectation,
            test_histories::{A, HistoryBuilder},
        },
        history::MessageNumber,
    };

    /// A confirmation as `(incident, scope, plan id)`.
    type Confirmation = (u32, LossScope, &'static str);

    const FIRST: Confirmation = (1, LossScope::Everything, "plan-1");
    const SECOND: Confirmation = (2, LossScope::Everything, "plan-2");

    /// Returns the anomalies of a run with messages 1 to 5. Incident 1 puts message 2 and device 7
    /// at risk, and incident 2 puts message 4 at risk. The device is always lost.
    fn anomalies(confirmations: &[Confirmation], delivered: &[u64]) -> Vec<Anomaly> {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).push(Phase::Invoke, Operation::AtRisk { incident: 1 });
        builder.send_ok(A, 1, 2).push(Phase::Ok, Operation::Register { device: 7, node: 1 });
        builder.push(Phase::Ok, Operation::AtRisk { incident: 1 }).send_ok(A, 1, 3);
        builder.push(Phase::Invoke, Operation::AtRisk { incident: 2 }).send_ok(A, 1, 4);
        builder.push(Phase::Ok, Operation::AtRisk { incident: 2 }).send_ok(A, 1, 5);
        for &(incident, scope, plan) in confirmations {
            let plan = Some(plan.to_owned());
            builder.push(Phase::Ok, Operation::ConfirmLoss { incident, scope, plan });
        }
        builder.push(Phase::Fail, Operation::Authenticate { device: 7, node: 1 }).read(A, 1);
        for (seq, message) in (1..).zip(delivered) {
            builder.deliver(A, 1, 1, seq, *message);
        }
        let limit = Duration::from_secs(1);
        let history = builder.final_read(A, 0).build();
        let verdict = crate::checker::check(&history, &Expectation::three_nodes(limit, limit));
        verdict.anomalies().cloned().collect()
    }

    fn lost(message: u64) -> Anomaly {
        Anomaly::Lost { mailbox: A, message: MessageNumber(message) }
    }

    #[test]
    fn confirmed_loss_is_allowed_but_not_required() {
        assert_eq!(anomalies(&[FIRST, SECOND], &[1, 3, 5]), []);
        assert_eq!(anomalies(&[FIRST, SECOND], &[1, 2, 3, 4, 5]), []);
    }

    #[test]
    fn unconfirmed_loss_is_reported() {
        let rejected = Anomaly::KeyRejected { device: 7, node: 1 };
        assert_eq!(anomalies(&[], &[1, 3, 4, 5]), [lost(2), rejected]);
    }

    #[test]
    fn loss_before_or_after_confirmed_period_is_reported() {
        assert_eq!(anomalies(&[FIRST, SECOND], &[]), [lost(1), lost(3), lost(5)]);
    }

    #[test]
    fn confirmation_does_not_cover_later_incident() {
        assert_eq!(anomalies(&[FIRST], &[1, 3, 5]), [lost(4)]);
    }

    #[test]
    fn discard_after_salvage_does_not_cover_messages() {
        let discard = (1, LossScope::ExceptMessages, "plan-1");
        assert_eq!(anomalies(&[discard], &[1, 3, 4, 5]), [lost(2)]);
    }

    #[test]
    fn only_salvaged_message_may_arrive_late() {
        let discard = (1, LossScope::ExceptMessages, "plan-1");
        assert_eq!(anomalies(&[discard], &[1, 3, 4, 5, 2]), []);
        let found = anomalies(&[discard], &[1, 2, 4, 3, 5]);
        assert!(matches!(found[..], [Anomaly::AcceptedOutOfOrder { .. }]), "{found:?}");
    }

    #[test]
    fn plan_that_is_accepted_twice_is_reported() {
        let reused = Anomaly::ConfirmationReused { plan: "plan-1".to_owned() };
        assert_eq!(anomalies(&[FIRST, FIRST], &[1, 2, 3, 4, 5]), [reused]);
    }
}
