//! Checks that no message credits are lost or created when they are transferred between shards.
//! This is similar to Jepsen's bank test.

use std::collections::BTreeMap;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{History, Operation, Phase},
};

/// Checks that each account was charged for exactly the messages that it sent, and that each charge
/// was refunded exactly once. The result counts the refunds.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("bank");
    // Track the minimum and maximum number of message credits that each account may have spent.
    let mut spent: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    for event in &history.events {
        match &event.operation {
            Operation::Spend { account, units } => {
                let (min, max) = spent.entry(*account).or_default();
                let units = u64::from(*units);
                match event.phase {
                    Phase::Invoke => *max += units,
                    Phase::Ok => *min += units,
                    Phase::Fail => *max -= units,
                    Phase::Unknown => {}
                }
            }
            Operation::Balance(balance) => {
                let spent = spent.get(&balance.account).copied().unwrap_or_default();
                match balance.is_settled() && (spent.0..=spent.1).contains(&balance.debited) {
                    true => result.checked_count += balance.refunded,
                    false => {
                        result.add_anomaly(Anomaly::BalanceMismatch { balance: *balance, spent })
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
    use crate::{
        checker::{TestOutcome, test_histories::append_op},
        history::Balance,
    };

    #[test]
    fn lost_or_duplicated_refund_is_reported() {
        let spend = |history, units, phase| {
            let spend = Operation::Spend { account: 4, units };
            append_op(append_op(history, Phase::Invoke, spend.clone()), phase, spend)
        };
        let history = spend(History::default(), 5, Phase::Ok);
        let history = spend(spend(history, 2, Phase::Unknown), 8, Phase::Fail);
        assert_eq!(
            check(&history).outcome(),
            TestOutcome::Inconclusive,
            "the result should be unknown without a final balance"
        );
        let valid = Balance { account: 4, initial: 100, remaining: 100, debited: 5, refunded: 5 };
        let check_balance =
            |balance| check(&append_op(history.clone(), Phase::Ok, Operation::Balance(balance)));
        assert!(check_balance(valid).passed());
        assert!(check_balance(Balance { debited: 7, refunded: 7, ..valid }).passed());
        for invalid in [
            Balance { remaining: 99, ..valid },
            Balance { remaining: 101, ..valid },
            Balance { refunded: 4, ..valid },
            Balance { refunded: 6, ..valid },
            Balance { debited: 4, refunded: 4, ..valid },
            Balance { debited: 8, refunded: 8, ..valid },
        ] {
            let anomaly = Anomaly::BalanceMismatch { balance: invalid, spent: (5, 7) };
            assert_eq!(check_balance(invalid).anomalies, [anomaly]);
        }
    }
}
