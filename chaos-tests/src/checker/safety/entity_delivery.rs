//! Checks that the cluster's internal messages between shards arrive exactly once and in order.
//! These messages are sent by entities, which are replicated records such as invitations.

use std::collections::BTreeMap;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, Phase},
};

/// Checks the list of invitations at the end of a test run. Each valid invitation must appear
/// exactly once. Expired and rejected invitations must be absent.
///
/// The result's `checked_count` is the number of successfully created invitations that pass this
/// check.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("entity-delivery");
    let mut created: BTreeMap<u32, (bool, Phase)> = BTreeMap::new();
    for event in &history.events {
        match &event.operation {
            Operation::Invite { invitation, outlives_run } => {
                created.insert(*invitation, (*outlives_run, event.phase));
            }
            Operation::ListInvitations { invitations } => {
                for (&invitation, &(outlives_run, phase)) in &created {
                    let count = invitations.iter().filter(|listed| **listed == invitation).count();
                    let is_valid = match (outlives_run, phase) {
                        (false, _) | (_, Phase::Fail) => count == 0,
                        (true, Phase::Ok) => count == 1,
                        (true, Phase::Invoke | Phase::Unknown) => count <= 1,
                    };
                    match is_valid {
                        true => result.checked_count += u64::from(phase == Phase::Ok),
                        false => {
                            result.add_anomaly(Anomaly::InvitationMismatch { invitation, count })
                        }
                    }
                }
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::test_histories::append_op;

    #[test]
    fn missing_duplicate_or_stale_invitation_is_reported() {
        let invite = |history, invitation, outlives_run, phase| {
            append_op(history, phase, Operation::Invite { invitation, outlives_run })
        };
        let history = invite(History::default(), 0, true, Phase::Ok);
        let history = invite(history, 1, false, Phase::Ok);
        let history = invite(history, 2, true, Phase::Unknown);
        let history = invite(history, 3, true, Phase::Fail);
        assert!(!check(&history).passed(), "the check should not pass without a final listing");
        let check_listing = |invitations: &[u32]| {
            let invitations = invitations.to_vec();
            check(&append_op(
                history.clone(),
                Phase::Ok,
                Operation::ListInvitations { invitations },
            ))
        };
        let mismatch = |invitation, count| vec![Anomaly::InvitationMismatch { invitation, count }];
        assert!(check_listing(&[0]).passed() && check_listing(&[2, 0]).passed());
        assert_eq!(check_listing(&[]).anomalies, mismatch(0, 0));
        assert_eq!(check_listing(&[0, 0]).anomalies, mismatch(0, 2));
        assert_eq!(check_listing(&[0, 1]).anomalies, mismatch(1, 1));
        assert_eq!(check_listing(&[0, 3]).anomalies, mismatch(3, 1));
        assert_eq!(check_listing(&[2, 0, 2]).anomalies, mismatch(2, 2));
    }
}
