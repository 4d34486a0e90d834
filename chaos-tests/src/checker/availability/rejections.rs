//! Checks that the relay permanently rejects none of the workload's requests, which are all valid.

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, Phase},
};

/// Reports each permanent rejection. The result counts the sends and reads.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("rejections");
    for event in &history.events {
        match &event.operation {
            Operation::Send { .. } | Operation::Read { .. } => {
                result.checked_count += u64::from(event.phase == Phase::Invoke);
            }
            Operation::Rejected { error } => {
                result.add_anomaly_at(Anomaly::Rejected { error: error.clone() }, event.at);
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::test_histories::{append_op, valid_history};

    #[test]
    fn rejected_request_is_reported() {
        assert!(check(&valid_history()).passed());
        let error = "400 invalid_field".to_owned();
        let rejected = Operation::Rejected { error: error.clone() };
        let history = append_op(valid_history(), Phase::Ok, rejected);
        assert_eq!(check(&history).anomalies, [Anomaly::Rejected { error }]);
    }
}
