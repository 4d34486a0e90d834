use heliograph_contracts::entities::{
    ChangeSet, EntityHandler as _, EntityMessage, OutboxMessage, TestEntity, decode,
};
use heliograph_mosaic_wire::{Filter, FilterElement, RecordDraft, SecretKey, Timestamp};

use super::*;
use crate::{
    records::{AuthorHandler, part::ScanPlan, rows::author_entity},
    storage::lease::ledger_entity,
};

const UNIQUE: Kind = Kind(0b1100);
const EPHEMERAL: Kind = Kind(0b1101);
const REPLACEABLE: Kind = Kind(0b1110);
const VERSIONED: Kind = Kind(0b1111);
const DEFAULT_OPTIONS: StoreOptions =
    StoreOptions { audience: Audience::ByKind, attested: Vec::new(), retention: None };

struct TestUser {
    key: SecretKey,
    entity: TestEntity,
}

impl TestUser {
    fn new() -> Self {
        let key = SecretKey::new(&[1; 32]);
        Self { entity: TestEntity::new(author_entity(&key.public_key())), key }
    }

    fn record(&self, kind: Kind, time: u64, payload: &str) -> Record {
        self.record_signed_by(kind, time, payload, &self.key)
    }

    fn record_signed_by(&self, kind: Kind, time: u64, payload: &str, signer: &SecretKey) -> Record {
        self.draft(kind, time, payload).sign(signer).unwrap()
    }

    fn draft<'a>(&self, kind: Kind, time: u64, payload: &'a str) -> RecordDraft<'a> {
        RecordDraft {
            kind,
            nonce: [9; 8],
            author: self.key.public_key(),
            timestamp: Timestamp(time),
            is_from_author: false,
            tags: &[],
            payload: payload.as_bytes(),
        }
    }

    fn submit(&mut self, record: &Record) -> StoreResult {
        self.entity.transact(|txn| store(txn, record, &DEFAULT_OPTIONS, None)).unwrap().0
    }

    fn stored_timestamps(&mut self, kinds: Option<Vec<Kind>>) -> Vec<u64> {
        let plan = scan_plan(kinds.map(FilterElement::Kinds).as_slice());
        self.read_timestamps(|txn| Ok(plan.read_page(txn, None, 100)?.0))
    }

    fn read_timestamps(
        &mut self,
        read: impl Fn(&mut Transaction<'_>) -> Result<Vec<(RecordPosition, RecordRow)>, TxnError>,
    ) -> Vec<u64> {
        let (found, _) = self.entity.transact(map_to_timestamps(read)).unwrap();
        found
    }

    fn arrivals_since(&mut self, seq: u64) -> (Vec<u64>, u64) {
        let found = self.entity.transact(|txn| {
            let (found, next) = scan_plan(&[]).read_arrivals(txn, seq)?.unwrap();
            Ok::<_, TxnError>((
                found.iter().map(|(position, _)| position.id().timestamp().0).collect(),
                next,
            ))
        });
        found.unwrap().0
    }
}

fn scan_plan(elements: &[FilterElement]) -> ScanPlan {
    ScanPlan::from_filter(&Filter::new(elements).unwrap())
}

fn map_to_timestamps(
    read: impl Fn(&mut Transaction<'_>) -> Result<Vec<(RecordPosition, RecordRow)>, TxnError>,
) -> impl FnMut(&mut Transaction<'_>) -> Result<Vec<u64>, TxnError> {
    move |txn| Ok(read(txn)?.iter().map(|(position, _)| position.id().timestamp().0).collect())
}

#[test]
fn records_are_stored_according_to_their_kind() {
    for (kind, expected) in [
        (UNIQUE, vec![3, 2, 1]),
        (VERSIONED, vec![3, 2, 1]),
        (REPLACEABLE, vec![3]),
        (EPHEMERAL, vec![]),
    ] {
        let mut user = TestUser::new();
        let records = [2, 1, 3].map(|time| user.record(kind, time, "x"));
        let results = records.each_ref().map(|record| user.submit(record));
        let older = if kind == REPLACEABLE { StoreResult::Superseded } else { StoreResult::New };
        assert_eq!(results, [StoreResult::New, older, StoreResult::New], "{kind:?}");
        assert_eq!(user.submit(&records[2]), StoreResult::Duplicate, "{kind:?}: again");
        assert_eq!(user.stored_timestamps(None), expected, "{kind:?}");
        assert_eq!(user.stored_timestamps(Some(vec![Kind(1), kind, kind])), expected, "{kind:?}");
        assert!(user.stored_timestamps(Some(vec![Kind(1)])).is_empty());
    }
}

#[test]
fn authorized_subkey_replaces_older_record() {
    let (mut user, other) = (TestUser::new(), SecretKey::new(&[2; 32]));
    let first = user.record(REPLACEABLE, 1, "x");
    user.submit(&first);
    let second = user.record_signed_by(REPLACEABLE, 2, "x", &other);
    assert_eq!(user.submit(&second), StoreResult::UnauthorizedSigner, "anybody can say so");
    let schedule = |user: &TestUser, time, tags: &[u8]| {
        let draft = RecordDraft { tags, ..user.draft(Kind::KEY_SCHEDULE, time, "") };
        draft.sign(&user.key).unwrap()
    };
    let authorizing = schedule(&user, 2, &Tag::subkey(&other.public_key()));
    user.submit(&authorizing);
    let (results, change) =
        user.entity.transact(|txn| store(txn, &second, &DEFAULT_OPTIONS, None)).unwrap();
    assert_eq!(results, StoreResult::New);
    let removed = (key(&RecordPosition::from_id(&first.id())).into(), false);
    assert!(change.index.keys.contains(&removed), "its id names nothing any more");
    assert_eq!(user.stored_timestamps(Some(vec![REPLACEABLE])), [2]);
    let empty_schedule = schedule(&user, 3, &[]);
    user.submit(&empty_schedule);
    let third = user.record_signed_by(REPLACEABLE, 3, "x", &other);
    assert_eq!(user.submit(&third), StoreResult::UnauthorizedSigner);
}

#[test]
fn timestamp_tie_resolves_independently_of_arrival_order() {
    let mut winners = Vec::new();
    for order in [["a", "b"], ["b", "a"]] {
        let mut user = TestUser::new();
        for payload in order {
            let record = user.record(REPLACEABLE, 1, payload);
            user.submit(&record);
        }
        let (found, _) = user
            .entity
            .transact(|txn| Ok::<_, TxnError>(scan_plan(&[]).read_page(txn, None, 9)?.0))
            .unwrap();
        assert_eq!(found.len(), 1);
        winners.push(found[0].0.0);
    }
    assert_eq!(winners[0], winners[1]);
}

#[test]
fn arrivals_are_returned_once_in_arrival_order() {
    let mut user = TestUser::new();
    for (kind, time) in [(UNIQUE, 5), (EPHEMERAL, 4), (UNIQUE, 3)] {
        let record = user.record(kind, time, "x");
        user.submit(&record);
    }
    assert_eq!(user.arrivals_since(0), (vec![5, 4, 3], 3));
    assert_eq!(user.arrivals_since(2), (vec![3], 3));
    assert_eq!(user.arrivals_since(3), (vec![], 3));
    let ephemeral_id = user.record(EPHEMERAL, 4, "x").id();
    user.entity.transact(|txn| expire_ephemeral(txn, &EphemeralExpiry(ephemeral_id.0))).unwrap();
    assert_eq!(user.arrivals_since(0), (vec![5, 3], 3), "its time is over");
    assert_eq!(user.arrivals_since(3), (vec![], 3));
    for time in 10..30 {
        user.submit(&user.record(UNIQUE, time, "x"));
    }
    assert_eq!(user.arrivals_since(3), ((10..26).collect(), 19), "some at a time");
    assert_eq!(user.arrivals_since(19), ((26..30).collect(), 23));
}

/// Returns the maximum number of tags, each a link to another blob.
fn blob_links() -> Vec<u8> {
    let link = |seq: usize| {
        let url = format!("blob:{}", blake3::hash(&seq.to_be_bytes()));
        [&[77, 0, 0x25, 0, 0, 0, 0, 0], url.as_bytes()].concat()
    };
    (0..MAX_TAGS).flat_map(link).collect()
}

// `TestEntity::transact` panics if a change exceeds the bounds of the cluster.
#[test]
fn replacement_batches_with_max_tags_fit_in_one_change() {
    let (mut user, subkey, links) = (TestUser::new(), SecretKey::new(&[2; 32]), blob_links());
    let subkey_tag = Tag::subkey(&subkey.public_key());
    let schedule = RecordDraft { tags: &subkey_tag, ..user.draft(Kind::KEY_SCHEDULE, 1, "") };
    user.submit(&schedule.sign(&user.key).unwrap());
    for (time, tags) in [(1, &links[..]), (2, &[]), (3, &links), (4, &links)] {
        let sign = |nonce| {
            let draft =
                RecordDraft { nonce: [nonce; 8], tags, ..user.draft(REPLACEABLE, time, "") };
            draft.sign(&subkey).unwrap()
        };
        let mut records: Vec<_> = (0..).take(MAX_BATCH_RECORDS).map(sign).collect();
        while !records.is_empty() {
            let batch: Vec<_> = records.drain(..batch_len(&records)).collect();
            let store_all = |txn: &mut Transaction<'_>| -> Result<Vec<_>, TxnError> {
                batch.iter().map(|record| store(txn, record, &DEFAULT_OPTIONS, None)).collect()
            };
            assert_eq!(
                user.entity.transact(store_all).unwrap().0,
                vec![StoreResult::New; batch.len()]
            );
        }
    }
    let (owner, mut from) = (user.key.public_key(), Some(Vec::new()));
    for _ in 0..MAX_BATCH_RECORDS {
        let Some(start) = from else { break };
        from = user
            .entity
            .transact(|txn| erase_page(txn, &owner, RecordPosition::NEWEST, &start))
            .unwrap()
            .0;
    }
    assert!(user.stored_timestamps(None).is_empty());
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const ANONYMOUS: StoreOptions = StoreOptions {
    audience: Audience::ByKind,
    attested: Vec::new(),
    retention: Some(Duration::from_millis(DAY_MS)),
};

impl TestUser {
    fn store(&mut self, record: &Record, options: &StoreOptions) -> ChangeSet {
        self.entity.transact(|txn| store(txn, record, options, None)).unwrap().1
    }

    /// Lets time pass, then delivers the message of the timer that an earlier change has set.
    fn fire_timer(&mut self, earlier: &ChangeSet, after_ms: u64) -> ChangeSet {
        self.entity.now_ms += after_ms;
        let (_, body) = earlier.timers[0].schedule.clone().unwrap();
        let message = EntityMessage::new(author_entity(&self.key.public_key()), body);
        self.entity.transact(|txn| AuthorHandler.on_message(txn, &message)).unwrap().1
    }
}

/// Returns the bytes that a change adds to the ledger.
fn ledger_delta(change: &ChangeSet) -> i64 {
    let deltas = change.outbox.iter().filter_map(|message| match message {
        OutboxMessage::Entity(to, body) if *to == ledger_entity() => {
            Some(decode::<i64>(body).unwrap())
        }
        _ => None,
    });
    deltas.sum()
}

#[test]
fn anonymous_record_expiry_releases_tags_and_quota() {
    let (mut user, tags) = (TestUser::new(), blob_links());
    let record =
        RecordDraft { tags: &tags, ..user.draft(Kind(0), 1, "x") }.sign(&user.key).unwrap();
    let stored = user.store(&record, &ANONYMOUS);
    assert_eq!(ledger_delta(&stored), record_cost(&record).cast_signed());
    assert_eq!(stored.timers[0].schedule.as_ref().unwrap().0, DAY_MS);
    user.entity.now_ms += 1;
    assert_eq!(ledger_delta(&user.store(&record, &ANONYMOUS)), 0, "a renewal is not counted");
    let early = user.fire_timer(&stored, DAY_MS - 1);
    assert_eq!(user.stored_timestamps(None), [1]);
    let expired = user.fire_timer(&early, 1);
    assert!(user.stored_timestamps(None).is_empty());
    assert_eq!(ledger_delta(&expired), -ledger_delta(&stored));
    assert_eq!(expired.outbox.len(), MAX_TAGS + 1);
}

#[test]
fn record_submitted_by_author_does_not_expire() {
    let mut user = TestUser::new();
    let [first, update] = [1, 2].map(|time| user.record(Kind(0b10), time, "settings"));
    let stored = user.store(&first, &ANONYMOUS);
    assert_eq!(ledger_delta(&user.store(&first, &DEFAULT_OPTIONS)), -ledger_delta(&stored));
    assert!(user.store(&first, &ANONYMOUS).is_empty());
    user.fire_timer(&stored, 2 * DAY_MS);
    assert_eq!(user.stored_timestamps(None), [1]);
    let updated = user.store(&update, &ANONYMOUS);
    assert_eq!((updated.timers.len(), ledger_delta(&updated)), (0, 0));
}

#[test]
fn timer_removes_ephemeral_record() {
    let mut user = TestUser::new();
    let stored = user.store(&user.record(EPHEMERAL, 1, "x"), &DEFAULT_OPTIONS);
    assert_eq!(user.arrivals_since(0).0, [1]);
    user.fire_timer(&stored, DAY_MS);
    assert!(user.arrivals_since(0).0.is_empty());
}
