//! An entity on a map: what tests of a domain's rules run on, without a cluster.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    ChangeCause, ChangeSet, ClockOffsets, EntityId, IdempotencyKey, Increment, Row, Transaction,
    TxnError,
    known::{EntityView, ReadSet, RowRange},
    row,
    rows::{RunOutcome, run},
};

/// See the module. It tells as little as it can, so that code is run again for every row that it reads.
#[derive(Clone, Debug)]
pub struct TestEntity {
    entity: EntityId,
    /// Shard time.
    pub now_ms: u64,
    /// The clock jumps to simulate. None at first.
    pub offsets: ClockOffsets,
    /// The [`crate::Feature`]s of the cluster that it stands for; all of them at first.
    pub features: u64,
    rows: BTreeMap<Bytes, Bytes>,
    version: u64,
}

impl TestEntity {
    /// An entity without rows.
    pub fn new(entity: EntityId) -> Self {
        let (now_ms, features) = (1_800_000_000_000, u64::MAX);
        let offsets = ClockOffsets::default();
        Self { entity, now_ms, offsets, features, rows: BTreeMap::new(), version: 0 }
    }

    /// Runs `code`, does what it wants to its rows, and answers that too: for a look at timers and
    /// messages.
    ///
    /// # Errors
    /// What the code answers. Then nothing is done.
    ///
    /// # Panics
    /// Where a row is not read as what it was written as, or a sum leaves its bounds.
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
                    assert!(change.is_within_limits(), "the change is too large");
                    assert!(self.apply(&change), "a sum leaves its bounds");
                    return Ok((value, change));
                }
            }
        }
    }

    /// Whether it has no rows.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The row at `key`.
    ///
    /// # Errors
    /// When it is of another type or a newer format.
    pub fn get<T: Row>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, TxnError> {
        self.rows.get(key.as_ref()).map(|value| row::decode(value)).transpose()
    }

    /// Its version, which each change is a new one of.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// What its leader would tell of these rows.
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

    /// Does what a change wants, as the cluster does: rows first, then sums. Nothing, and answers that, where a
    /// sum would leave its bounds or is none.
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
#[path = "on_map_test.rs"]
mod tests;
