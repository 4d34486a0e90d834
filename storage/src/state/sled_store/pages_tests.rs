//! Tests that small rows stay correct as their pages are split, emptied and moved.

use std::{collections::BTreeMap, thread};

use proptest::prelude::*;
use tempfile::TempDir;

use super::*;
use crate::state::journal::Change;

const KEY_COUNT: u32 = 3_000;

fn open(dir: &TempDir) -> SledStore {
    let (store, outcome) =
        SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap();
    assert_eq!(outcome, StateOpenOutcome::Opened);
    store
}

fn key(number: u32) -> Bytes {
    Bytes::from(format!("row {number:05}"))
}

fn value(number: u32, fill: u8) -> Bytes {
    vec![fill; number as usize % 90].into()
}

fn count_pages(store: &SledStore) -> usize {
    let (mut count, mut last) = (0, None::<Vec<u8>>);
    while let Some((key, _)) = store.with_index(|db| db.page_after(last.as_deref())).unwrap() {
        count += 1;
        last = Some(key.to_vec());
    }
    count
}

/// A test operation that sets or deletes every `step`-th row in a range of row numbers.
#[derive(Clone, Debug)]
struct RangeUpdate {
    from: u32,
    rows: u32,
    step: u32,
    fill: Option<u8>,
}

fn range_update() -> impl Strategy<Value = RangeUpdate> {
    let fill = prop_oneof![any::<u8>().prop_map(Some), Just(None)];
    (0..KEY_COUNT, 1..KEY_COUNT, 1..9_u32, fill).prop_map(|(from, rows, step, fill)| RangeUpdate {
        from,
        rows,
        step,
        fill,
    })
}

impl RangeUpdate {
    fn changes(&self) -> Vec<Change> {
        let numbers =
            (self.from..(self.from + self.rows).min(KEY_COUNT)).step_by(self.step as usize);
        numbers.map(|number| (key(number), self.fill.map(|fill| value(number, fill)))).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]
    #[test]
    fn rows_match_model_across_page_splits_and_removals(
        commits in prop::collection::vec(prop::collection::vec(range_update(), 1..3), 1..12),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut store = open(&dir);
        let mut model = BTreeMap::new();
        for (index, commit) in commits.into_iter().enumerate() {
            let batch: Vec<_> = commit.iter().flat_map(RangeUpdate::changes).collect();
            for (key, value) in &batch {
                match value {
                    Some(value) => model.insert(key.clone(), value.clone()),
                    None => model.remove(key),
                };
            }
            store.commit(batch).unwrap();
            if index % 4 == 3 {
                drop(store);
                store = open(&dir);
            }
            let expected: Vec<_> = model.clone().into_iter().collect();
            prop_assert_eq!(store.scan(b"", b"z", usize::MAX).unwrap(), expected);
            let numbers = (0..KEY_COUNT).step_by(61);
            let keys: Vec<_> = numbers.map(key).collect();
            let found = store.multi_get(&keys.iter().map(|key| &key[..]).collect::<Vec<_>>()).unwrap();
            for (index, key) in keys.iter().enumerate() {
                prop_assert_eq!(&found[index], &model.get(key).cloned());
                prop_assert_eq!(&store.get(key).unwrap(), &found[index]);
                let expected_scan: Vec<_> = model.range(key.clone()..).take(3).collect();
                let scanned = store.scan(key, b"z", 3).unwrap();
                prop_assert_eq!(scanned.iter().map(|(key, value)| (key, value)).collect::<Vec<_>>(), expected_scan);
            }
        }
    }
}

#[test]
fn small_rows_share_pages_and_empty_pages_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let all = |fill| RangeUpdate { from: 0, rows: KEY_COUNT, step: 1, fill };
    for fill in 0..9 {
        store.commit(all(Some(fill)).changes()).unwrap();
    }
    let count = count_pages(&store);
    assert!((20..60).contains(&count), "{count} pages");
    // Check that deleting every second row removes no page, because no page becomes empty. Then
    // check that deleting the remaining rows removes all pages.
    store.commit(RangeUpdate { step: 2, ..all(None) }.changes()).unwrap();
    assert_eq!(count_pages(&store), count);
    store.commit(all(None).changes()).unwrap();
    assert_eq!(count_pages(&store), 0);
}

/// Reads unchanged rows while concurrent commits split their pages and delete the rows between
/// them.
#[test]
#[ignore = "slow"]
fn unchanged_rows_stay_visible_during_concurrent_commits() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&dir);
    let unchanged = RangeUpdate { from: 0, rows: KEY_COUNT, step: 100, fill: Some(7) };
    store.commit(unchanged.changes()).unwrap();
    let expected: Vec<_> = unchanged.changes().into_iter().map(|(key, _)| key).collect();
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut reads = 0;
            while !is_done.load(Ordering::Relaxed) || reads == 0 {
                let keys = store.keys(b"", b"z", usize::MAX).unwrap();
                assert!(
                    keys.windows(2).all(|pair| pair[0] < pair[1]),
                    "keys should be unique and ascending"
                );
                let seen: Vec<_> = keys.into_iter().filter(|key| expected.contains(key)).collect();
                assert_eq!(seen, expected);
                for number in (0..KEY_COUNT).step_by(100) {
                    assert_eq!(store.get(&key(number)).unwrap(), Some(value(number, 7)));
                }
                let all: Vec<_> = (0..KEY_COUNT).map(key).collect();
                let all = store.multi_get(&all.iter().map(|key| &key[..]).collect::<Vec<_>>());
                for (number, found) in (0..).zip(all.unwrap()).step_by(100) {
                    assert_eq!(found, Some(value(number, 7)));
                }
                reads += 1;
            }
        });
        for round in 0..60 {
            let fill = (round % 2 == 0).then_some(round);
            let others = RangeUpdate { from: 0, rows: KEY_COUNT, step: 1, fill }.changes();
            let others = others.into_iter().filter(|(key, _)| !expected.contains(key));
            store.commit(others.collect()).unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
        reader.join().unwrap();
    });
}
