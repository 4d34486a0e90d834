//! An entity on a map: what tests of a domain's rules run on, without a cluster.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Cause, Change, ClockOffsets, EntityId, Once, Row, Rows, Stop, Sum,
    known::{Known, View, Want},
    row,
    rows::{Ran, run},
};

/// See the module. It tells as little as it can, so that code is run again for every row that it reads.
#[derive(Clone, Debug)]
pub struct OnMap {
    entity: EntityId,
    /// Shard time.
    pub now_ms: u64,
    /// The clock jumps to simulate. None at first.
    pub offsets: ClockOffsets,
    /// The [`crate::Feature`]s of the cluster that it stands for; all of them at first.
    pub features: u64,
    rows: BTreeMap<Bytes, Bytes>,
    changes: u64,
}

impl OnMap {
    /// An entity without rows.
    pub fn new(entity: EntityId) -> Self {
        let (now_ms, features) = (1_800_000_000_000, u64::MAX);
        let offsets = ClockOffsets::default();
        Self { entity, now_ms, offsets, features, rows: BTreeMap::new(), changes: 0 }
    }

    /// Runs `code`, does what it wants to its rows, and answers that too: for a look at timers and
    /// messages.
    ///
    /// # Errors
    /// What the code answers. Then nothing is done.
    ///
    /// # Panics
    /// Where a row is not read as what it was written as, or a sum leaves its bounds.
    pub fn change<T, E>(
        &mut self,
        mut code: impl FnMut(&mut Rows<'_>) -> Result<T, E>,
    ) -> Result<(T, Change), E> {
        let cause = Cause::Once(Once(u128::from(self.changes).to_le_bytes()));
        let mut known = Known::default();
        loop {
            match run(&self.entity, cause, &known, self.features, &mut code) {
                Ran::Wants(_) if known.now_ms.is_none() => known.learn(self.view(&[])),
                Ran::Wants(wants) => known.learn(self.view(&wants[..1])),
                Ran::Stopped(stop) => panic!("{stop}"),
                Ran::Refused(refusal, _) => return Err(refusal),
                Ran::Done(value, change) => {
                    assert!(change.is_within_bounds(), "the change is too large");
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
    pub fn get<T: Row>(&self, key: impl AsRef<[u8]>) -> Result<Option<T>, Stop> {
        self.rows.get(key.as_ref()).map(|value| row::decode(value)).transpose()
    }

    /// Its version, which each change is a new one of.
    pub(crate) fn version(&self) -> u64 {
        self.changes
    }

    /// What its leader would tell of these rows.
    pub(crate) fn view(&self, wants: &[Want]) -> View {
        let (mut told, mut rows) = (Vec::new(), Vec::new());
        for want in wants {
            let mut found = self.rows.range(want.from.clone()..want.to.clone());
            let some = found.by_ref().take(want.most.into());
            rows.extend(some.map(|(key, value)| (key.clone(), value.clone())));
            let last = found.next().and(rows.last());
            told.push(last.map_or_else(|| want.clone(), |(last, _)| want.until(last)));
        }
        View { version: self.changes, now_ms: self.now_ms, told, rows, offsets: self.offsets }
    }

    /// Does what a change wants, as the cluster does: rows first, then sums. Nothing, and answers that, where a
    /// sum would leave its bounds or is none.
    pub(crate) fn apply(&mut self, change: &Change) -> bool {
        let mut after = self.clone();
        after.changes += 1;
        for (key, value) in &change.rows {
            match value {
                Some(value) => after.rows.insert(key.clone(), value.clone()),
                None => after.rows.remove(key),
            };
        }
        for Sum { key, by, min, max } in &change.sums {
            let before = after.get::<i64>(key).ok().map(Option::unwrap_or_default);
            let sum = before.and_then(|before| before.checked_add(*by));
            let Some(sum) = sum.filter(|sum| (*min..=*max).contains(sum)) else { return false };
            after.rows.insert(key.clone(), row::encode(&sum));
        }
        *self = after;
        true
    }
}

#[cfg(test)]
#[path = "on_map_test.rs"]
mod tests;
