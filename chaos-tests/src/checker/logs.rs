//! Checks node logs for unexpected errors. A logged error means that an operator must act.

use super::verdict::{Anomaly, CheckResult};
use crate::history::{History, Operation};

/// Checks that the nodes' logs contain no errors or panics, except those that the fault profile
/// expects.
///
/// The result's `checked_count` is the number of scanned log lines.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("logs");
    for event in &history.events {
        match &event.operation {
            Operation::LogScanned { lines, .. } => result.checked_count += lines,
            Operation::ErrorLogged { node, line, expected: None } => {
                result.add_anomaly(Anomaly::UnexpectedError { node: *node, line: line.clone() });
            }
            Operation::ErrorLogged { expected: Some(_), .. } => result.repeat_count += 1,
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{checker::test_histories::append_op, history::Phase};

    #[test]
    fn logged_error_is_reported_unless_expected() {
        let scanned = Operation::LogScanned { node: 1, lines: 100 };
        let clean = append_op(History::default(), Phase::Ok, scanned);
        assert!(check(&clean).passed());
        let line = "ERROR the log's writer has failed".to_owned();
        let expected = Some("writer has failed".to_owned());
        let logged = Operation::ErrorLogged { node: 1, line: line.clone(), expected };
        assert!(check(&append_op(clean.clone(), Phase::Ok, logged)).passed());
        let logged = Operation::ErrorLogged { node: 1, line: line.clone(), expected: None };
        let anomalies = check(&append_op(clean, Phase::Ok, logged)).anomalies;
        assert_eq!(anomalies, [Anomaly::UnexpectedError { node: 1, line }]);
        assert!(!check(&History::default()).passed());
    }
}
