//! A lease that selects one cluster node to run a background task. The holder keeps it by renewing
//! it.

use std::time::Duration;

use heliograph_cluster_api::entities::{Transaction, TxnError, impl_row, time_until};
use serde::{Deserialize, Serialize};

/// Key of the row that stores which cluster node holds the lease. The same entity may also contain
/// a list of rows keyed by id. This key sorts after all ids, so a scan of that list does not return
/// the lease.
const LEASE_KEY: &str = "~turn";

/// A stored lease that lets one cluster node run a background task. The first field is the id of
/// that node. The second is the lease's expiry time in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Lease(u64, u64);
impl_row!(Lease, Cluster { bound: "One row per periodic job" });

/// Acquires or renews the lease for `ttl`. Returns `true` if `node` now holds it.
pub(crate) fn try_acquire(
    txn: &mut Transaction<'_>,
    node: u64,
    ttl: Duration,
) -> Result<bool, TxnError> {
    let now = txn.now()?;
    let is_held_by_other =
        |Lease(holder, expires_at_ms)| holder != node && time_until(expires_at_ms, now, ttl) > 0;
    if txn.get::<Lease>(LEASE_KEY)?.is_some_and(is_held_by_other) {
        return Ok(false);
    }
    txn.put(LEASE_KEY, &Lease(node, now + ttl.as_millis() as u64));
    Ok(true)
}

#[cfg(test)]
mod tests {
    use heliograph_testkit::TestEntity;

    use super::*;
    use crate::model::account::account_entity;

    #[test]
    fn lease_is_exclusive_until_it_expires() {
        let mut txn = TestEntity::new(account_entity("any"));
        let mut acquire_after = |node, after_ms| {
            txn.now_ms += after_ms;
            txn.transact(|txn| try_acquire(txn, node, Duration::from_secs(60))).unwrap().0
        };
        assert!(acquire_after(1, 0) && !acquire_after(2, 30_000) && acquire_after(1, 1000));
        assert!(!acquire_after(2, 59_000) && acquire_after(2, 1000) && !acquire_after(1, 1));
    }

    #[test]
    fn future_dated_lease_expires_after_date_reset() {
        let mut txn = TestEntity::new(account_entity("any"));
        let minute = Duration::from_secs(60);
        assert!(txn.transact(|txn| try_acquire(txn, 1, minute)).unwrap().0);
        txn.offsets.confirmed_ms = -86_400_000;
        assert!(txn.transact(|txn| try_acquire(txn, 2, minute)).unwrap().0);
    }
}
