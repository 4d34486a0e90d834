use bytes::Bytes;
use heliograph_contracts::{
    admin::{MessageNumber, Resolution, StuckMessage, StuckReason},
    entities::{Cause, EntityId, EntityKind, Once, Sum, Timer, Verdict, Want, encode, index},
};
use heliograph_storage::RowsRead;

use super::{
    EntityChange, EntityCommand, EntityOutcome, EntityPlace, Parcel, layout,
    queries::{self, Batch},
};
use crate::{
    machine::{
        Command, Effect, Limits, Outcome, blobs,
        queries::digest,
        test_support::{Bench, mailbox, message},
    },
    model::{Blob, ShardId, Slot, Uploaded},
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn place(key: &str) -> EntityPlace {
    EntityPlace { slot: Slot(5), id: EntityId::new(EntityKind(1), key).unwrap() }
}

fn once(number: u8) -> Cause {
    Cause::Once(Once([number; 16]))
}

/// A change of nothing, answered with its number.
fn change(key: &str, number: u8) -> EntityChange {
    EntityChange {
        entity: place(key),
        cause: once(number),
        answer: Some(Bytes::copy_from_slice(&[number])),
        read: None,
        rows: Vec::new(),
        sums: Vec::new(),
        timers: Vec::new(),
        parcels: Vec::new(),
        blobs: Vec::new(),
        index: None,
    }
}

fn put(key: &'static str, value: &'static str) -> (Bytes, Option<Bytes>) {
    (Bytes::from_static(key.as_bytes()), Some(Bytes::from_static(value.as_bytes())))
}

fn delete(key: &'static str) -> (Bytes, Option<Bytes>) {
    (Bytes::from_static(key.as_bytes()), None)
}

fn parcel(to: &str, body: &'static str) -> Parcel {
    Parcel::Entity {
        to: place(to),
        from: place("sender").id,
        body: Bytes::from_static(body.as_bytes()),
    }
}

fn apply(bench: &mut Bench, command: EntityCommand) -> EntityOutcome {
    match bench.one(Command::Entities(Box::new(command))) {
        Outcome::Entities(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

fn verdict(bench: &mut Bench, change: EntityChange) -> Verdict {
    match apply(bench, EntityCommand::Change(change)) {
        EntityOutcome::Change(verdict) => verdict,
        other => panic!("{other:?}"),
    }
}

/// Version and rows.
fn view(bench: &Bench, key: &str) -> (u64, Vec<(Bytes, Bytes)>) {
    let view = queries::view(&bench.current(), &place(key), &[Want::all()], 0).unwrap();
    assert_eq!(view.told, [Want::all()]);
    (view.version, view.rows)
}

/// What waits for an entity.
fn waiting(bench: &mut Bench, key: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    while let Some((number, message)) =
        queries::first_message(&bench.current(), &place(key)).unwrap()
    {
        bodies.push(String::from_utf8(message.body.to_vec()).unwrap());
        let cause = Cause::Message(number);
        let take = EntityChange { cause, ..change(key, 0) };
        assert_eq!(verdict(bench, take.clone()), Verdict::Done);
        assert_eq!(verdict(bench, take), Verdict::Known(None), "it is taken once");
    }
    bodies
}

#[test]
fn a_change_is_done_once_and_only_to_what_was_read() {
    let mut bench = Bench::new(Limits::default());
    let first = EntityChange { read: Some(0), rows: vec![put("a", "1")], ..change("x", 1) };
    assert_eq!(verdict(&mut bench, first.clone()), Verdict::Done);
    let (version, rows) = view(&bench, "x");
    assert_eq!(rows, [("a".into(), "1".into())]);
    let late = EntityChange { read: Some(0), rows: vec![put("a", "2")], ..change("x", 2) };
    assert_eq!(verdict(&mut bench, late.clone()), Verdict::Stale);
    bench.reload();
    let answer = Some(Bytes::from_static(&[1]));
    assert_eq!(verdict(&mut bench, first), Verdict::Known(answer));
    let again = EntityChange { read: Some(version), ..late };
    assert_eq!(verdict(&mut bench, again), Verdict::Done);
    assert!(view(&bench, "x").0 > version);
    // Who only asks leaves nothing behind, and learns what is known.
    let question = |number, read| EntityChange { answer: None, read, ..change("x", number) };
    assert_eq!(verdict(&mut bench, question(3, Some(version))), Verdict::Stale);
    assert_eq!(verdict(&mut bench, question(3, None)), Verdict::Done);
    assert_eq!(verdict(&mut bench, question(3, None)), Verdict::Done);
    let known = Verdict::Known(Some(Bytes::from_static(&[2])));
    assert_eq!(verdict(&mut bench, question(2, Some(version))), known);
}

#[test]
fn an_entity_that_is_gone_leaves_nothing_and_no_version_comes_twice() {
    let mut bench = Bench::new(Limits::default());
    verdict(&mut bench, EntityChange { rows: vec![put("a", "1")], ..change("x", 1) });
    let (before, _) = view(&bench, "x");
    verdict(&mut bench, EntityChange { rows: vec![delete("a")], ..change("x", 2) });
    assert_eq!(view(&bench, "x"), (0, Vec::new()));
    verdict(&mut bench, EntityChange { rows: vec![put("a", "1")], ..change("x", 3) });
    assert!(view(&bench, "x").0 > before);
    verdict(&mut bench, EntityChange { rows: vec![delete("a")], ..change("x", 4) });
    bench.at(DAY_MS);
    assert_eq!(bench.machine.next_expiry(&bench.rows).unwrap(), Some(DAY_MS));
    assert_eq!(bench.one(Command::Expire { limit: 9 }), Outcome::Expired { count: 0, more: false });
    let left: Vec<_> = bench.rows.iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(left, [layout::counts()]);
    assert_eq!(queries::counts(&bench.rows).unwrap().remembered, 0);
}

#[test]
fn sums_stay_within_their_bounds_and_a_refused_one_stays_refused() {
    let mut bench = Bench::new(Limits::default());
    let add = |number, by| {
        let sum = Sum { key: "n".into(), by, min: 0, max: 10 };
        EntityChange { sums: vec![sum.clone(), sum], ..change("x", number) }
    };
    assert_eq!(verdict(&mut bench, add(1, 4)), Verdict::Done);
    assert_eq!(view(&bench, "x").1, [("n".into(), encode(&8_i64))]);
    assert_eq!(verdict(&mut bench, add(2, 2)), Verdict::OutOfBounds);
    assert_eq!(verdict(&mut bench, add(3, -4)), Verdict::Done);
    // There is room now, but it was answered.
    assert_eq!(verdict(&mut bench, add(2, 2)), Verdict::Known(None));
    let text = EntityChange { rows: vec![put("n", "text")], ..add(4, 1) };
    assert_eq!(verdict(&mut bench, text), Verdict::OutOfBounds, "a text is no sum");
    assert_eq!(view(&bench, "x").1, [("n".into(), encode(&0_i64))]);
}

#[test]
fn messages_between_shards_arrive_once_and_in_order() {
    let (mut here, mut there) = (Bench::new(Limits::default()), Bench::new(Limits::default()));
    let (from, to) = (ShardId(3), ShardId(4));
    for (number, body) in (1..).zip(["a", "b", "c"]) {
        let parcels = vec![(Some(to), parcel("y", body))];
        verdict(&mut here, EntityChange { parcels, ..change("x", number) });
    }
    assert_eq!(queries::next_recipient(&here.rows, ShardId(0)).unwrap(), Some(to));
    assert_eq!(queries::unsent(&here.rows, to).unwrap(), 3);
    let Batch { epoch, first, parcels } = queries::batch(&here.rows, to, 9, 9999).unwrap();
    assert_eq!((first, parcels.len()), (1, 3));
    let arrive = |first: u64, parcels: &[Parcel]| EntityCommand::Arrive {
        from,
        epoch,
        first,
        parcels: parcels.to_vec(),
    };
    let arrived = |last| EntityOutcome::Arrived { last };
    assert_eq!(apply(&mut there, arrive(2, &parcels[1..])), arrived(0), "not before the first");
    assert_eq!(apply(&mut there, arrive(1, &parcels[..2])), arrived(2));
    there.reload();
    assert_eq!(apply(&mut there, arrive(1, &parcels)), arrived(3));
    assert_eq!(apply(&mut there, arrive(1, &parcels)), arrived(3));
    assert_eq!(queries::next_receiver(&there.rows, None).unwrap(), Some(place("y")));
    assert_eq!(waiting(&mut there, "y"), ["a", "b", "c"]);
    assert_eq!(queries::next_receiver(&there.rows, None).unwrap(), None);
    apply(&mut here, EntityCommand::Sent { to, last: 2 });
    apply(&mut here, EntityCommand::Sent { to, last: 2 });
    assert_eq!(queries::counts(&here.rows).unwrap().unsent, 1);
    assert_eq!(queries::batch(&here.rows, to, 9, 9999).unwrap().first, 3);
    apply(&mut here, EntityCommand::Sent { to, last: 3 });
    assert_eq!(queries::next_recipient(&here.rows, ShardId(0)).unwrap(), None);
    let parcels = vec![(Some(to), parcel("y", "d"))];
    verdict(&mut here, EntityChange { parcels, ..change("x", 9) });
    assert_eq!(queries::batch(&here.rows, to, 9, 9999).unwrap().first, 4, "numbers go on");
}

/// One shard goes on from an older state than the other has seen: what it says then is heard.
#[test]
fn a_shard_that_was_restored_is_heard_again() {
    let (from, to) = (ShardId(3), ShardId(4));
    let post = |bench: &mut Bench, number, body| {
        let parcels = vec![(Some(to), parcel("y", body))];
        verdict(bench, EntityChange { parcels, ..change("x", number) });
    };
    let send = |here: &Bench, there: &mut Bench| {
        let Batch { epoch, first, parcels } = queries::batch(&here.rows, to, 9, 9999).unwrap();
        apply(there, EntityCommand::Arrive { from, epoch, first, parcels })
    };
    let (mut here, mut there) = (Bench::new(Limits::default()), Bench::new(Limits::default()));
    post(&mut here, 1, "a");
    here.reload();
    let backup = here.rows.clone();
    post(&mut here, 2, "lost");
    post(&mut here, 3, "as well");
    assert_eq!(send(&here, &mut there), EntityOutcome::Arrived { last: 3 });
    here.rows = backup;
    here.reload();
    apply(&mut here, EntityCommand::BeginEpoch);
    post(&mut here, 4, "b");
    assert_eq!(send(&here, &mut there), EntityOutcome::Arrived { last: 2 });
    assert_eq!(send(&here, &mut there), EntityOutcome::Arrived { last: 2 });
    assert_eq!(waiting(&mut there, "y"), ["a", "lost", "as well", "b"]);
    // The other way round: what it had not taken in is known to it no more, and what comes follows.
    let mut forgetful = Bench::new(Limits::default());
    apply(&mut here, EntityCommand::Sent { to, last: 1 });
    assert_eq!(send(&here, &mut forgetful), EntityOutcome::Arrived { last: 2 });
    assert_eq!(waiting(&mut forgetful, "y"), ["b"]);
}

#[test]
fn timers_ring_once_unless_they_are_taken_back_or_set_again() {
    let mut bench = Bench::new(Limits::default());
    let set = |name: &'static str, after_ms, body: &'static str| Timer {
        name: name.into(),
        set: Some((after_ms, body.into())),
    };
    let timers = vec![set("a", 10, "early"), set("b", 20, "never"), set("c", 20, "old")];
    verdict(&mut bench, EntityChange { timers, ..change("x", 1) });
    let timers = vec![Timer { name: "b".into(), set: None }, set("c", 30, "new")];
    verdict(&mut bench, EntityChange { timers, ..change("x", 2) });
    assert_eq!(bench.machine.next_expiry(&bench.rows).unwrap(), Some(10));
    let applied = bench.apply(29, vec![Command::Expire { limit: 9 }]);
    assert_eq!(applied.effects, [Effect::Posted]);
    assert_eq!(waiting(&mut bench, "x"), ["early"]);
    bench.apply(30, vec![Command::Expire { limit: 9 }]);
    assert_eq!(waiting(&mut bench, "x"), ["new"]);
}

#[test]
fn what_cannot_be_received_is_set_aside_for_an_operator() {
    let mut bench = Bench::new(Limits::default());
    let parcels = vec![(None, parcel("y", "bad")), (None, parcel("y", "good"))];
    verdict(&mut bench, EntityChange { parcels, ..change("x", 1) });
    let (number, _) = queries::first_message(&bench.rows, &place("y")).unwrap().unwrap();
    let set_aside = |bench: &mut Bench, reason| {
        let (entity, why) = (place("y"), "why".into());
        apply(bench, EntityCommand::SetAside { entity, number, attempts: 6, reason, why });
    };
    let resolve = |bench: &mut Bench, how| {
        let numbers = vec![number, number + 1];
        match apply(bench, EntityCommand::Resolve { numbers, how }) {
            EntityOutcome::Resolved { count } => count,
            other => panic!("{other:?}"),
        }
    };
    let counts = |bench: &Bench| {
        let counts = queries::counts(&bench.rows).unwrap();
        (counts.waiting, counts.aside)
    };
    bench.at(7);
    set_aside(&mut bench, StuckReason::MessageRefused);
    set_aside(&mut bench, StuckReason::MessageRefused);
    assert_eq!(counts(&bench), (1, [1, 0]));
    assert_eq!(waiting(&mut bench, "y"), ["good"]);
    let found = |bench: &Bench| queries::set_aside(&bench.rows, ShardId(3), 0, 9).unwrap();
    let stuck = StuckMessage {
        id: MessageNumber { shard: 3, number },
        kind: 1,
        reason: StuckReason::MessageRefused,
        since_ms: 7,
        attempts: 6,
        why: "why".into(),
    };
    assert_eq!(found(&bench), [stuck]);
    // Repeated, it waits again, and how often it failed is not forgotten.
    assert_eq!(resolve(&mut bench, Resolution::Repeat), 1);
    assert_eq!((counts(&bench), found(&bench).len()), ((1, [0, 0]), 0));
    set_aside(&mut bench, StuckReason::MessageFaulty);
    assert_eq!((counts(&bench), found(&bench)[0].attempts), ((0, [0, 1]), 12));
    resolve(&mut bench, Resolution::Repeat);
    assert_eq!(waiting(&mut bench, "y"), ["bad"]);
    assert_eq!(resolve(&mut bench, Resolution::Drop), 0, "there is nothing left to decide about");
    // Dropped, it is gone.
    let parcels = vec![(None, parcel("y", "bad"))];
    verdict(&mut bench, EntityChange { parcels, ..change("x", 2) });
    let (number, _) = queries::first_message(&bench.rows, &place("y")).unwrap().unwrap();
    let (entity, reason) = (place("y"), StuckReason::MessageFaulty);
    apply(
        &mut bench,
        EntityCommand::SetAside { entity, number, attempts: 6, reason, why: "why".into() },
    );
    let drop = EntityCommand::Resolve { numbers: vec![number], how: Resolution::Drop };
    assert_eq!(apply(&mut bench, drop), EntityOutcome::Resolved { count: 1 });
    assert_eq!((counts(&bench), found(&bench).len()), ((0, [0, 0]), 0));
}

#[test]
fn mail_goes_into_mailboxes_as_any_message() {
    let mut bench = Bench::new(Limits::default());
    let mail = Parcel::Mailbox(message(7, "a", "1", "content"));
    let command = EntityChange { parcels: vec![(None, mail)], ..change("x", 1) };
    let command = Command::Entities(Box::new(EntityCommand::Change(command)));
    let applied = bench.apply(1, vec![command]);
    assert!(
        matches!(&applied.effects[..], [Effect::Arrived { mailbox: to, .. }] if *to == mailbox(7))
    );
}

#[test]
fn a_view_is_bounded_and_says_how_far_it_goes() {
    let mut bench = Bench::new(Limits::default());
    for number in 0..20_u8 {
        let value = Bytes::from(vec![number; 10_000]);
        let rows = vec![(Bytes::copy_from_slice(&[number]), Some(value))];
        verdict(&mut bench, EntityChange { rows, ..change("x", number) });
    }
    let view = queries::view(&bench.rows, &place("x"), &[Want::all()], 0).unwrap();
    let last = view.rows.last().unwrap().0.clone();
    assert!((7..=15).contains(&view.rows.len()), "{}", view.rows.len());
    assert_eq!(view.told[0].to, [&last[..], &[0]].concat());
    let rest = Want { from: view.told[0].to.clone(), ..Want::all() };
    let rest = queries::view(&bench.rows, &place("x"), &[rest], 0).unwrap();
    assert_eq!(rest.rows[0].0[0], last[0] + 1);
}

#[test]
fn digests_tell_of_entities() {
    let mut bench = Bench::new(Limits::default());
    let mut seen = vec![digest(&bench.current()).unwrap()];
    let to = Some(ShardId(1));
    for change in [
        EntityChange { rows: vec![put("a", "1")], ..change("x", 1) },
        EntityChange { parcels: vec![(None, parcel("y", "1"))], ..change("x", 2) },
        EntityChange { parcels: vec![(to, parcel("y", "1"))], ..change("x", 3) },
    ] {
        verdict(&mut bench, change);
        let now = digest(&bench.current()).unwrap();
        assert!(!seen.contains(&now));
        seen.push(now);
    }
    assert!(bench.rows.get(&layout::counts()).unwrap().is_some());
}

/// Both are rows alone: nothing of an entity is in memory, and a start reads no more of it than of a message.
#[test]
fn an_entity_weighs_no_more_than_a_message_that_waits() {
    const COUNT: usize = 200;
    let weigh = |bench: &Bench| -> usize {
        bench.rows.iter().map(|(key, row)| key.len() + row.len()).sum()
    };
    let content = "x".repeat(200);
    let mut messages = Bench::new(Limits::default());
    for number in 0..COUNT {
        let message = message(7, "a-device", &format!("{number:016}"), &content);
        messages.one(Command::Enqueue(message));
    }
    messages.reload();
    let mut entities = Bench::new(Limits::default());
    for number in 0..COUNT {
        let rows = vec![(Bytes::new(), Some(content.clone().into()))];
        let number = u8::try_from(number).unwrap();
        verdict(
            &mut entities,
            EntityChange { rows, ..change(&format!("entity-{number:09}"), number) },
        );
    }
    entities.reload();
    let (message, entity) = (weigh(&messages) / COUNT, weigh(&entities) / COUNT);
    assert!(entity <= message, "an entity {entity} bytes, a message {message}");
    // What was done once is forgotten after a day.
    entities.at(DAY_MS);
    entities.one(Command::Expire { limit: 999 });
    entities.reload();
    let entity = weigh(&entities) / COUNT;
    println!("an entity {entity} bytes, a message {message}");
}

fn uploaded(number: u64) -> Uploaded {
    let blob = Blob { id: blobs::blob_id(1_000, number).0, key: [7; 32], bytes: 1 };
    Uploaded { blob, root: [8; 32], on: vec![1, 2], of_newcomer: false }
}

#[test]
fn a_blob_stays_as_long_as_its_row_or_until_that_holds_another() {
    let mut bench = Bench::new(Limits::default());
    bench.machine.set_voters(vec![[1, 2, 3].into()]);
    let key = Bytes::from_static(b"a");
    let hold = |number, blob| EntityChange {
        rows: vec![put("a", "1")],
        blobs: vec![(key.clone(), uploaded(blob))],
        ..change("x", number)
    };
    let held = |bench: &Bench| {
        let held = blobs::held(&bench.current(), blobs::blob_id(0, 0), 9).unwrap();
        held.into_iter().map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    let [first, second] = [1, 2].map(|number| uploaded(number).blob.id);
    assert_eq!(verdict(&mut bench, hold(1, 1)), Verdict::Done);
    assert_eq!(verdict(&mut bench, hold(2, 1)), Verdict::NotUploaded, "it is held");
    let renamed = EntityChange { rows: vec![put("a", "2")], ..change("x", 3) };
    assert_eq!(verdict(&mut bench, renamed), Verdict::Done);
    assert_eq!(held(&bench), [first]);
    assert_eq!(verdict(&mut bench, hold(4, 2)), Verdict::Done);
    assert_eq!(held(&bench), [second]);
    let few = Uploaded { on: vec![1], ..uploaded(3) };
    let few = EntityChange { blobs: vec![(key.clone(), few)], ..hold(5, 3) };
    assert_eq!(verdict(&mut bench, few), Verdict::NotUploaded);
    let twice = vec![(key.clone(), uploaded(3)), (Bytes::from_static(b"b"), uploaded(3))];
    let twice = EntityChange { blobs: twice, ..hold(7, 3) };
    assert_eq!(verdict(&mut bench, twice), Verdict::NotUploaded);
    verdict(&mut bench, EntityChange { rows: vec![delete("a")], ..change("x", 6) });
    assert_eq!(held(&bench), [[0; 16]; 0]);
    let released: Vec<_> = bench.machine.take_released().iter().map(|(id, _)| id.0).collect();
    assert_eq!(released, [first, second]);
    assert_eq!(view(&bench, "x"), (0, vec![]), "nothing is left of it");
}

#[test]
fn several_ranges_are_told_at_once_and_of_each_what_will_do() {
    let mut bench = Bench::new(Limits::default());
    let rows = ["a", "b1", "b2", "b3", "c1"].map(|key| put(key, "1")).into();
    verdict(&mut bench, EntityChange { rows, ..change("x", 1) });
    let mut wants =
        [Want::one("a"), Want::one("b"), Want::prefixed(b"b", 2), Want::prefixed(b"c", 2)];
    let view = queries::view(&bench.current(), &place("x"), &wants, 0).unwrap();
    assert!(view.rows.iter().map(|(key, _)| key).eq(["a", "b1", "b2", "c1"].iter()));
    wants[2] = wants[2].until(b"b2");
    assert_eq!(view.told, wants);
}

#[test]
fn what_is_ensured_is_indexed_once_and_not_remembered() {
    let mut bench = Bench::new(Limits::default());
    for key in ["x", "y"] {
        let indexing = index::Indexing {
            keys: vec![(key.into(), true)],
            news: Some("new".into()),
            more_news: Vec::new(),
        };
        let ensured = EntityChange {
            cause: Cause::Ensured(Once([1; 16])),
            read: Some(0),
            rows: vec![put("a", "1")],
            index: Some(Box::new((place("index"), indexing))),
            ..change(key, 1)
        };
        assert_eq!(verdict(&mut bench, ensured.clone()), Verdict::Done);
        assert_eq!(verdict(&mut bench, ensured), Verdict::Stale);
    }
    assert_eq!(queries::counts(&bench.current()).unwrap().remembered, 0);
    let (_, rows) = view(&bench, "index");
    let rows =
        rows.iter().map(|(key, value)| format!("{} {}", hex::encode(key), hex::encode(value)));
    let expected = [
        " 0102",
        "6578 029200a178",
        "6579 029201a179",
        "6e0000000000000000 039300a178c4036e6577",
        "6e0000000000000001 039301a179c4036e6577",
    ];
    assert_eq!(rows.collect::<Vec<_>>(), expected);
}
