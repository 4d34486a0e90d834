//! An in-memory entity for testing transactions without a cluster.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    ChangeCause, ChangeSet, ClockOffsets, EntityId, IdempotencyKey, Increment, Row, Transaction,
    TxnError,
    read_set::{EntityView, ReadSet, RowRange},
    row,
    transaction::{RunOutcome, run},
};

/// An in-memory entity for tests. It fetches as few rows as possible, so a transaction is rerun for
/// every row that it reads.
#[derive(Clone, Debug)]
pub struct TestEntity {
    entity: EntityId,
    /// The simulated shard time, in milliseconds.
    pub now_ms: u64,
    /// The simulated clock offsets. Zero by default.
    pub offsets: ClockOffsets,
    /// The mask of enabled [`crate::Feature`]s. All are enabled by default.
    pub features: u64,
    rows: BTreeMap<Bytes, Bytes>,
    version: u64,
}

impl TestEntity {
    /// Creates an entity with no rows.
    pub fn new(entity: EntityId) -> Self {
        let (now_ms, features) = (1_800_000_000_000, u64::MAX);
        let offsets = ClockOffsets::default();
        Self { entity, now_ms, offsets, features, rows: BTreeMap::new(), version: 0 }
    }

    /// Runs `body` and applies its writes. Also returns the change set, so tests can inspect timers
    /// and messages.
    ///
    /// # Errors
    /// Returns the error from `body`. Nothing is changed in that case.
    ///
    /// # Panics
    /// Panics if a row is read as the wrong type, the change is too large, or a counter leaves its
    /// bounds.
    pub fn transact<T, E>(
        &mut self,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<(T, ChangeSet), E> {
        let cause = ChangeCause::Request(IdempotencyKey(u128::from(self.version).to_le_bytes()));
        let mut read_set = ReadSet::default();
        loop {
            match run(&self.entity, cause, &read_set, self.features, &mut body) {
                RunOutcome::NeedsRows(_) if read_set.now_ms.is_none() => {
                    read_set.merge(self.view(&[]))
                }
                RunOutcome::NeedsRows(ranges) => read_set.merge(self.view(&ranges[..1])),
                RunOutcome::Aborted(error) => panic!("{error}"),
                RunOutcome::Rejected(rejection, _) => return Err(rejection),
                RunOutcome::Completed(value, change) => {
                    assert!(
                        change.is_within_limits(),
                        "the change set should be within the size limits"
                    );
                    assert!(self.apply(&change), "increments should stay within their bounds");
                    return Ok((value, change));
                }
            }
        }
    }

    /// Returns `true` if the entity has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns the row at `key`.
    ///
    /// # Errors
    /// Fails if the row has a different type or a newer format.
    pub fn get<T: Row>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, TxnError> {
        self.rows.get(key.as_ref()).map(|value| row::decode(value)).transpose()
    }

    /// Returns the entity's version, which increases with every change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the response that a shard leader would give to a read of these ranges.
    pub(crate) fn view(&self, ranges: &[RowRange]) -> EntityView {
        let (mut covered, mut rows) = (Vec::new(), Vec::new());
        for range in ranges {
            let mut found = self.rows.range(range.from.clone()..range.to.clone());
            let page = found.by_ref().take(range.limit.into());
            rows.extend(page.map(|(key, value)| (key.clone(), value.clone())));
            let last = found.next().and(rows.last());
            covered.push(last.map_or_else(|| range.clone(), |(last, _)| range.up_to(last)));
        }
        EntityView {
            version: self.version,
            now_ms: self.now_ms,
            ranges: covered,
            rows,
            offsets: self.offsets,
        }
    }

    /// Applies a change set in the same order as the cluster: rows first, then increments.
    ///
    /// Returns `false` and changes nothing if an incremented row is not a counter or would leave
    /// its bounds.
    pub(crate) fn apply(&mut self, change: &ChangeSet) -> bool {
        let mut after = self.clone();
        after.version += 1;
        for (key, value) in &change.rows {
            match value {
                Some(value) => after.rows.insert(key.clone(), value.clone()),
                None => after.rows.remove(key),
            };
        }
        for Increment { key, delta, min, max } in &change.increments {
            let before = after.get::<i64>(key).ok().map(Option::unwrap_or_default);
            let total = before.and_then(|before| before.checked_add(*delta));
            let Some(total) = total.filter(|total| (*min..=*max).contains(total)) else {
                return false;
            };
            after.rows.insert(key.clone(), row::encode(&total));
        }
        *self = after;
        true
    }
}

#[cfg(test)]
mod tests {
    //! Tests that use a small account entity, written like production code.

    use std::time::Duration;

    use serde::{Deserialize, Serialize};

    use crate::entities::{
        EntityId, EntityKind, OutboxMessage, Row, TestEntity, Transaction, TxnError,
    };

    const ACCOUNT: EntityKind = EntityKind(1);
    const RESERVATION_TTL: Duration = Duration::from_secs(600);

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    struct Balance {
        free: u64,
    }
    impl Row for Balance {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Reservation {
        units: u64,
        since_ms: u64,
    }
    impl Row for Reservation {}

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Refund([u8; 16]);
    impl Row for Refund {}

    #[derive(Debug, PartialEq, thiserror::Error)]
    enum ReserveError {
        #[error("insufficient balance")]
        InsufficientBalance,
        #[error(transparent)]
        Txn(#[from] TxnError),
    }

    fn reserve(
        txn: &mut Transaction<'_>,
        shop: &EntityId,
        units: u64,
    ) -> Result<[u8; 16], ReserveError> {
        let mut balance: Balance = txn.get("")?.unwrap_or_default();
        balance.free = balance.free.checked_sub(units).ok_or(ReserveError::InsufficientBalance)?;
        let order = txn.generate_id();
        txn.put("", &balance);
        let since_ms = txn.now()?;
        txn.put(order, &Reservation { units, since_ms });
        txn.send_to_entity(shop, &Refund(order));
        txn.set_timer(order, RESERVATION_TTL, &Refund(order));
        Ok(order)
    }

    fn entity(key: &str) -> EntityId {
        EntityId::new(ACCOUNT, key).unwrap()
    }

    #[test]
    fn increment_applies_after_put_in_same_transaction() {
        let mut account = TestEntity::new(entity("alice"));
        let add = |txn: &mut Transaction<'_>| {
            txn.put("n", &5_i64);
            txn.increment("n", -1, 0..=9);
            Ok::<_, TxnError>(())
        };
        account.transact(add).unwrap();
        assert_eq!(account.get::<i64>("n"), Ok(Some(4)));
    }

    #[test]
    fn transaction_records_rows_timers_and_messages() {
        let mut account = TestEntity::new(entity("alice"));
        let shop = entity("shop");
        let rejected = account.transact(|txn| reserve(txn, &shop, 3));
        assert_eq!(rejected.unwrap_err(), ReserveError::InsufficientBalance);
        let fill = |txn: &mut Transaction<'_>| {
            txn.put("", &Balance { free: 5 });
            Ok::<_, TxnError>(())
        };
        account.transact(fill).unwrap();
        let (order, change) = account.transact(|txn| reserve(txn, &shop, 3)).unwrap();
        assert_eq!(account.get("").unwrap(), Some(Balance { free: 2 }));
        let since_ms = account.now_ms;
        assert_eq!(account.get(order).unwrap(), Some(Reservation { units: 3, since_ms }));
        assert_eq!(change.timers.len(), 1);
        assert!(matches!(&change.outbox[..], [OutboxMessage::Entity(to, _)] if *to == shop));
        let (other, _) = account.transact(|txn| reserve(txn, &shop, 1)).unwrap();
        assert_ne!(order, other);
    }

    #[test]
    fn transaction_reads_its_own_writes() {
        let mut entity = TestEntity::new(entity("x"));
        let put = |txn: &mut Transaction<'_>| {
            for key in ["a", "b", "c", "d"] {
                txn.put(key, &1_i64);
            }
            Ok::<_, TxnError>(())
        };
        entity.transact(put).unwrap();
        let result = entity.transact(|txn| {
            txn.delete("b");
            txn.put("bb", &7_i64);
            txn.increment("c", 4, 0..=9);
            txn.increment("e", 2, 0..=9);
            let first = txn.scan::<i64>("a", "z", 2)?;
            let all = txn.scan::<i64>("a", "z", 9)?;
            let single = txn.get::<i64>("c")?;
            Ok::<_, TxnError>((first.len(), all, single))
        });
        let ((first, all, single), change) = result.unwrap();
        let all: Vec<_> = all.iter().map(|(key, value)| (&key[..], *value)).collect();
        let expected = [(&b"a"[..], 1), (b"bb", 7), (b"c", 5), (b"d", 1), (b"e", 2)];
        assert_eq!((first, &all[..], single), (2, &expected[..], Some(5)));
        assert!(change.read_version.is_some());
        assert_eq!(entity.get::<i64>("c"), Ok(Some(5)));
    }

    #[test]
    fn increment_only_transaction_has_no_read_version() {
        let mut entity = TestEntity::new(entity("x"));
        let add = |txn: &mut Transaction<'_>| {
            txn.increment("n", 1, 0..=1);
            Ok::<_, TxnError>(())
        };
        let ((), change) = entity.transact(add).unwrap();
        assert_eq!((change.read_version, entity.get("n")), (None, Ok(Some(1_i64))));
    }

    #[test]
    #[should_panic(expected = "the same in every run")]
    fn nondeterministic_transaction_panics() {
        let mut count = 0_i64;
        let _ = TestEntity::new(entity("x")).transact(|txn| {
            count += 1;
            txn.put("", &count);
            Ok::<_, TxnError>(())
        });
    }
}
