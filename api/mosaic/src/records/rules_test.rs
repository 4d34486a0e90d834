use heliograph_contracts::entities::{Change, Domain as _, Message, OnMap, Post, decode};
use heliograph_mosaic_wire::{Draft, Element, Filter, SecretKey, Timestamp};

use super::*;
use crate::{
    records::{Authors, part::Part, rows::author},
    storage::lease::ledger,
};

const UNIQUE: Kind = Kind(0b1100);
const EPHEMERAL: Kind = Kind(0b1101);
const REPLACEABLE: Kind = Kind(0b1110);
const VERSIONED: Kind = Kind(0b1111);
const AS_IT_IS: Filing =
    Filing { audience: Audience::OfKind, attested: Vec::new(), retention: None };

struct User {
    key: SecretKey,
    rows: OnMap,
}

impl User {
    fn new() -> Self {
        let key = SecretKey::new(&[1; 32]);
        Self { rows: OnMap::new(author(&key.public())), key }
    }

    fn record(&self, kind: Kind, at: u64, payload: &str) -> Record {
        self.signed(kind, at, payload, &self.key)
    }

    fn signed(&self, kind: Kind, at: u64, payload: &str, signer: &SecretKey) -> Record {
        self.draft(kind, at, payload).sign(signer).unwrap()
    }

    fn draft<'a>(&self, kind: Kind, at: u64, payload: &'a str) -> Draft<'a> {
        Draft {
            kind,
            nonce: [9; 8],
            author: self.key.public(),
            timestamp: Timestamp(at),
            is_from_author: false,
            tags: &[],
            payload: payload.as_bytes(),
        }
    }

    fn keep(&mut self, record: &Record) -> Taken {
        self.rows.change(|rows| keep(rows, record, &AS_IT_IS, None)).unwrap().0
    }

    fn all(&mut self, kinds: Option<Vec<Kind>>) -> Vec<u64> {
        let part = part(kinds.map(Element::Kinds).as_slice());
        self.times(|rows| Ok(part.page(rows, None, 100)?.0))
    }

    fn times(
        &mut self,
        read: impl Fn(&mut Rows<'_>) -> Result<Vec<(Place, Kept)>, Stop>,
    ) -> Vec<u64> {
        let (found, _) = self.rows.change(read_only(read)).unwrap();
        found
    }

    fn came_since(&mut self, number: u64) -> (Vec<u64>, u64) {
        let found = self.rows.change(|rows| {
            let (found, next) = part(&[]).arrivals(rows, number)?.unwrap();
            Ok::<_, Stop>((found.iter().map(|(place, _)| place.id().timestamp().0).collect(), next))
        });
        found.unwrap().0
    }
}

fn part(elements: &[Element]) -> Part {
    Part::of(&Filter::new(elements).unwrap())
}

fn read_only(
    read: impl Fn(&mut Rows<'_>) -> Result<Vec<(Place, Kept)>, Stop>,
) -> impl FnMut(&mut Rows<'_>) -> Result<Vec<u64>, Stop> {
    move |rows| Ok(read(rows)?.iter().map(|(place, _)| place.id().timestamp().0).collect())
}

#[test]
fn each_kind_is_kept_as_it_says() {
    for (kind, kept) in [
        (UNIQUE, vec![3, 2, 1]),
        (VERSIONED, vec![3, 2, 1]),
        (REPLACEABLE, vec![3]),
        (EPHEMERAL, vec![]),
    ] {
        let mut user = User::new();
        let records = [2, 1, 3].map(|at| user.record(kind, at, "x"));
        let taken = records.each_ref().map(|record| user.keep(record));
        let older = if kind == REPLACEABLE { Taken::Superseded } else { Taken::New };
        assert_eq!(taken, [Taken::New, older, Taken::New], "{kind:?}");
        assert_eq!(user.keep(&records[2]), Taken::Known, "{kind:?}: again");
        assert_eq!(user.all(None), kept, "{kind:?}");
        assert_eq!(user.all(Some(vec![Kind(1), kind, kind])), kept, "{kind:?}");
        assert!(user.all(Some(vec![Kind(1)])).is_empty());
    }
}

#[test]
fn a_record_takes_the_place_of_an_older_one_also_by_another_key_of_its_author() {
    let (mut user, other) = (User::new(), SecretKey::new(&[2; 32]));
    let first = user.record(REPLACEABLE, 1, "x");
    user.keep(&first);
    let second = user.signed(REPLACEABLE, 2, "x", &other);
    assert_eq!(user.keep(&second), Taken::Unsigned, "anybody can say so");
    let schedule = |user: &User, at, tags: &[u8]| {
        let draft = Draft { tags, ..user.draft(Kind::KEY_SCHEDULE, at, "") };
        draft.sign(&user.key).unwrap()
    };
    let vouched = schedule(&user, 2, &Tag::subkey(&other.public()));
    user.keep(&vouched);
    let (taken, change) = user.rows.change(|rows| keep(rows, &second, &AS_IT_IS, None)).unwrap();
    assert_eq!(taken, Taken::New);
    let gone = (key(&Place::of(&first.id())).into(), false);
    assert!(change.index.keys.contains(&gone), "its id names nothing any more");
    assert_eq!(user.all(Some(vec![REPLACEABLE])), [2]);
    let alone = schedule(&user, 3, &[]);
    user.keep(&alone);
    let third = user.signed(REPLACEABLE, 3, "x", &other);
    assert_eq!(user.keep(&third), Taken::Unsigned);
}

#[test]
fn of_two_that_are_as_old_everybody_keeps_the_same() {
    let mut kept = Vec::new();
    for order in [["a", "b"], ["b", "a"]] {
        let mut user = User::new();
        for payload in order {
            let record = user.record(REPLACEABLE, 1, payload);
            user.keep(&record);
        }
        let (found, _) =
            user.rows.change(|rows| Ok::<_, Stop>(part(&[]).page(rows, None, 9)?.0)).unwrap();
        assert_eq!(found.len(), 1);
        kept.push(found[0].0.0);
    }
    assert_eq!(kept[0], kept[1]);
}

#[test]
fn listeners_get_all_that_comes_in_its_order_and_once() {
    let mut user = User::new();
    for (kind, at) in [(UNIQUE, 5), (EPHEMERAL, 4), (UNIQUE, 3)] {
        let record = user.record(kind, at, "x");
        user.keep(&record);
    }
    assert_eq!(user.came_since(0), (vec![5, 4, 3], 3));
    assert_eq!(user.came_since(2), (vec![3], 3));
    assert_eq!(user.came_since(3), (vec![], 3));
    let passing = user.record(EPHEMERAL, 4, "x").id();
    user.rows.change(|rows| passed(rows, &Passed(passing.0))).unwrap();
    assert_eq!(user.came_since(0), (vec![5, 3], 3), "its time is over");
    assert_eq!(user.came_since(3), (vec![], 3));
    for at in 10..30 {
        user.keep(&user.record(UNIQUE, at, "x"));
    }
    assert_eq!(user.came_since(3), ((10..26).collect(), 19), "some at a time");
    assert_eq!(user.came_since(19), ((26..30).collect(), 23));
}

/// Returns the maximum number of tags, each a link to another blob.
fn blob_links() -> Vec<u8> {
    let link = |number: usize| {
        let url = format!("blob:{}", blake3::hash(&number.to_be_bytes()));
        [&[77, 0, 0x25, 0, 0, 0, 0, 0], url.as_bytes()].concat()
    };
    (0..TAGS_MAX).flat_map(link).collect()
}

// `OnMap::change` panics if a change exceeds the bounds of the cluster.
#[test]
fn batches_that_replace_records_with_the_most_tags_fit_in_a_change() {
    let (mut user, phone, links) = (User::new(), SecretKey::new(&[2; 32]), blob_links());
    let vouching = Tag::subkey(&phone.public());
    let schedule = Draft { tags: &vouching, ..user.draft(Kind::KEY_SCHEDULE, 1, "") };
    user.keep(&schedule.sign(&user.key).unwrap());
    for (time, tags) in [(1, &links[..]), (2, &[]), (3, &links), (4, &links)] {
        let sign = |nonce| {
            let draft = Draft { nonce: [nonce; 8], tags, ..user.draft(REPLACEABLE, time, "") };
            draft.sign(&phone).unwrap()
        };
        let mut records: Vec<_> = (0..).take(TOGETHER_MAX).map(sign).collect();
        while !records.is_empty() {
            let batch: Vec<_> = records.drain(..batch_len(&records)).collect();
            let keep_all = |rows: &mut Rows<'_>| -> Result<Vec<_>, Stop> {
                batch.iter().map(|record| keep(rows, record, &AS_IT_IS, None)).collect()
            };
            assert_eq!(user.rows.change(keep_all).unwrap().0, vec![Taken::New; batch.len()]);
        }
    }
    let (owner, mut from) = (user.key.public(), Some(Vec::new()));
    for _ in 0..TOGETHER_MAX {
        let Some(start) = from else { break };
        from = user.rows.change(|rows| erase(rows, &owner, Place::NEWEST, &start)).unwrap().0;
    }
    assert!(user.all(None).is_empty());
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const ANONYMOUS: Filing = Filing {
    audience: Audience::OfKind,
    attested: Vec::new(),
    retention: Some(Duration::from_millis(DAY_MS)),
};

impl User {
    fn store(&mut self, record: &Record, filing: &Filing) -> Change {
        self.rows.change(|rows| keep(rows, record, filing, None)).unwrap().1
    }

    /// Lets time pass, then delivers the message of the timer that an earlier change has set.
    fn fire_timer(&mut self, earlier: &Change, after_ms: u64) -> Change {
        self.rows.now_ms += after_ms;
        let (_, body) = earlier.timers[0].set.clone().unwrap();
        let message = Message::new(author(&self.key.public()), body);
        self.rows.change(|rows| Authors.receive(rows, &message)).unwrap().1
    }
}

/// Returns the bytes that a change adds to the ledger.
fn ledger_delta(change: &Change) -> i64 {
    let deltas = change.posts.iter().filter_map(|post| match post {
        Post::Entity(to, body) if *to == ledger() => Some(decode::<i64>(body).unwrap()),
        _ => None,
    });
    deltas.sum()
}

#[test]
fn anonymous_record_expires_and_leaves_its_tags_and_the_quota() {
    let (mut user, tags) = (User::new(), blob_links());
    let record = Draft { tags: &tags, ..user.draft(Kind(0), 1, "x") }.sign(&user.key).unwrap();
    let stored = user.store(&record, &ANONYMOUS);
    assert_eq!(ledger_delta(&stored), record_cost(&record).cast_signed());
    assert_eq!(stored.timers[0].set.as_ref().unwrap().0, DAY_MS);
    user.rows.now_ms += 1;
    assert_eq!(ledger_delta(&user.store(&record, &ANONYMOUS)), 0, "a renewal is not counted");
    let early = user.fire_timer(&stored, DAY_MS - 1);
    assert_eq!(user.all(None), [1]);
    let expired = user.fire_timer(&early, 1);
    assert!(user.all(None).is_empty());
    assert_eq!(ledger_delta(&expired), -ledger_delta(&stored));
    assert_eq!(expired.posts.len(), TAGS_MAX + 1);
}

#[test]
fn record_that_its_author_has_submitted_does_not_expire() {
    let mut user = User::new();
    let [first, update] = [1, 2].map(|time| user.record(Kind(0b10), time, "settings"));
    let stored = user.store(&first, &ANONYMOUS);
    assert_eq!(ledger_delta(&user.store(&first, &AS_IT_IS)), -ledger_delta(&stored));
    assert!(user.store(&first, &ANONYMOUS).is_empty());
    user.fire_timer(&stored, 2 * DAY_MS);
    assert_eq!(user.all(None), [1]);
    let updated = user.store(&update, &ANONYMOUS);
    assert_eq!((updated.timers.len(), ledger_delta(&updated)), (0, 0));
}

#[test]
fn timer_of_an_ephemeral_record_removes_it() {
    let mut user = User::new();
    let stored = user.store(&user.record(EPHEMERAL, 1, "x"), &AS_IT_IS);
    assert_eq!(user.came_since(0).0, [1]);
    user.fire_timer(&stored, DAY_MS);
    assert!(user.came_since(0).0.is_empty());
}
