//! Checks that every node accepts an API key once it has been issued.

use std::collections::HashSet;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, Phase},
};

/// Checks that no API key is rejected after its registration succeeded. Counts successful
/// authentications.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("registration");
    let mut registered: HashSet<u32> = HashSet::new();
    for event in &history.events {
        match (&event.operation, event.phase) {
            (Operation::Register { device, .. }, Phase::Ok) => {
                registered.insert(*device);
            }
            (Operation::Authenticate { device, .. }, Phase::Ok) => {
                result.checked_count += u64::from(registered.contains(device));
            }
            (Operation::Authenticate { device, node }, Phase::Fail)
                if registered.contains(device) =>
            {
                result.add_anomaly(Anomaly::KeyRejected { device: *device, node: *node });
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
    fn key_rejected_after_registration_is_reported() {
        let registered = Operation::Register { device: 4, node: 1 };
        let authenticate = Operation::Authenticate { device: 4, node: 2 };
        let registered = append_op(History::default(), Phase::Ok, registered);
        assert!(
            !check(&registered).passed(),
            "the check should not pass without an authentication"
        );
        let valid = append_op(registered, Phase::Ok, authenticate.clone());
        assert!(check(&valid).passed());
        assert!(check(&append_op(valid.clone(), Phase::Unknown, authenticate.clone())).passed());
        let anomalies = check(&append_op(valid, Phase::Fail, authenticate)).anomalies;
        assert_eq!(anomalies, [Anomaly::KeyRejected { device: 4, node: 2 }]);
    }
}
