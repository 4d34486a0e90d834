use heliograph_contracts::{Accepts, ContactState};

use super::{
    super::{
        Ban, Command, Contacts, ContactsChange, EntityCommand, EntityOutcome, Epoch, Limits,
        Parcel, Release, blobs, entities, queries, rows,
        test_support::{Bench, large, mailbox, message, register},
    },
    *,
};
use crate::model::{Message, Priority};

const LINK: u64 = 77;

fn device(number: u8) -> DeviceId {
    register(number, 0, 0).device
}

/// One side of the link.
fn add(from: u8, to: u8, shard: Option<ShardId>) -> Command {
    let link = LinkRow {
        id: LINK,
        device: device(to),
        mailbox: mailbox(to),
        shard,
        preface: format!("for {from}: ").into(),
        told: Bytes::new(),
    };
    let add = LinkCommand::Add { mailbox: mailbox(from), public_key: [from; 32], link };
    Command::Link(add.into())
}

/// Devices 1 and 2, linked with each other in one shard.
fn bench() -> Bench {
    let mut bench = Bench::new(Limits::default());
    for number in [1, 2, 3] {
        bench.one(Command::Register(register(number, number, number.into())));
    }
    assert_eq!(bench.one(add(1, 2, None)), Outcome::Linked);
    assert_eq!(bench.one(add(2, 1, None)), Outcome::Linked);
    bench
}

fn waiting(bench: &Bench, of: u8) -> Vec<Message> {
    let all = queries::mailbox_pending(&bench.current(), &mailbox(of), None, 100, usize::MAX, 0);
    all.unwrap().into_iter().map(|one| (*one).clone()).collect()
}

fn contents(bench: &Bench, of: u8) -> Vec<String> {
    let text = |one: &Message| String::from_utf8(one.content.to_vec()).unwrap();
    waiting(bench, of).iter().map(text).collect()
}

fn send(bench: &mut Bench, to: u8, sender: &str, id: &str) {
    let outcome = bench.one(Command::Enqueue(message(to, sender, id, id)));
    assert!(matches!(outcome, Outcome::Enqueued { .. }), "{outcome:?}");
}

#[test]
fn each_gets_a_copy_of_what_the_other_one_gets_and_no_copy_of_that() {
    let mut bench = bench();
    send(&mut bench, 1, "bob", "m");
    send(&mut bench, 1, "bob", "m");
    send(&mut bench, 2, "bob", "m");
    bench.reload();
    send(&mut bench, 2, "bob", "n");
    send(&mut bench, 3, "bob", "o");
    assert_eq!(contents(&bench, 1), ["m", "for 2: m", "for 2: n"]);
    assert_eq!(contents(&bench, 2), ["for 1: m", "m", "n"]);
    assert_eq!(contents(&bench, 3), ["o"]);
    let copy = &waiting(&bench, 2)[0];
    assert_eq!((copy.sender.as_str(), copy.message_id.unmarked().unwrap().as_str()), ("bob", "m"));
    // It has a name of its own, by which it is found.
    let by = copy.message_id.mark().unwrap();
    let found = queries::find_by_mark(&bench.current(), &mailbox(2), by).unwrap();
    assert_eq!(found[0].message_id, copy.message_id);
    // What one of the two writes to the other they have both.
    send(&mut bench, 1, device(2).as_str(), "p");
    assert_eq!(waiting(&bench, 2).len(), 3);
}

#[test]
fn one_side_alone_gets_nothing_and_whatever_ends_a_device_ends_its_links() {
    let ban =
        |is_banned| Command::Ban(Ban { mailbox: mailbox(1), device: device(1), is_banned }.into());
    let release = Release {
        mailbox: mailbox(1),
        device: device(1),
        public_key: [9; 32],
        since_ms: 9,
        clears: false,
    };
    let ends: [Vec<Command>; 4] = [
        vec![Command::Link(LinkCommand::Remove { mailbox: mailbox(1), id: LINK }.into())],
        vec![Command::Release(release)],
        vec![ban(true), ban(false)],
        vec![Command::RevokeKey { mailbox: mailbox(1), key_id: None }],
    ];
    for end in ends {
        let mut bench = bench();
        end.into_iter().for_each(|command| drop(bench.one(command)));
        send(&mut bench, 1, "bob", "to 1");
        send(&mut bench, 2, "bob", "to 2");
        assert_eq!(
            (contents(&bench, 1), contents(&bench, 2)),
            (vec!["to 1".into()], vec!["to 2".into()])
        );
    }
}

#[test]
fn a_link_takes_the_devices_key_and_there_are_few() {
    let mut bench = bench();
    let Command::Link(mut theirs) = add(1, 3, None) else { unreachable!() };
    if let LinkCommand::Add { public_key, .. } = &mut *theirs {
        *public_key = [66; 32];
    }
    assert_eq!(bench.one(Command::Link(theirs)), Outcome::DeviceTaken);
    let added = (3..100).take_while(|other| bench.one(add(1, *other, None)) == Outcome::Linked);
    assert_eq!(added.count(), LINKS_MAX - 1);
    assert_eq!(bench.one(add(1, 2, None)), Outcome::Linked, "another one to the same device");
}

#[test]
fn a_stranger_fills_no_more_of_a_mailbox_by_copies() {
    let limits = Limits { mailbox_messages_max: 40, ..Limits::default() };
    let mut bench = Bench::new(limits);
    for number in [1, 2] {
        bench.one(Command::Register(register(number, number, number.into())));
    }
    bench.one(add(1, 2, None));
    bench.one(add(2, 1, None));
    for number in 0..30 {
        let id = number.to_string();
        let mut spam = message(1, "mallory", &id, &id);
        spam.origin = crate::machine::Origin::Settled;
        bench.one(Command::Enqueue(spam));
        let items = waiting(&bench, 1).iter().map(Message::place).collect();
        bench.one(Command::Acknowledge { mailbox: mailbox(1), items });
    }
    let shared = waiting(&bench, 2).len();
    assert!((1..=10).contains(&shared), "a quarter: {shared}");
}

#[test]
fn who_is_blocked_comes_by_no_other_way_and_a_policy_keeps_no_copy_out() {
    let mut bench = bench();
    let contacts =
        |change| Command::Contacts(Contacts { mailbox: mailbox(2), change, key_id: None }.into());
    bench.one(contacts(ContactsChange::Accept(Accepts::Listed, 1)));
    send(&mut bench, 1, "bob", "m");
    let bob = message(2, "bob", "m", "m").sender_fingerprint;
    bench.one(contacts(ContactsChange::Set(bob, Some(ContactState::Blocked))));
    send(&mut bench, 1, "bob", "n");
    assert_eq!(contents(&bench, 2), ["for 1: m"]);
}

#[test]
fn copies_go_to_other_shards_once() {
    let mut bench = bench();
    let there = ShardId(5);
    bench.one(add(1, 4, Some(there)));
    send(&mut bench, 1, "bob", "m");
    bench.reload();
    // The outbox: see `docs/reference/rows.md`.
    let sent = bench.rows.iter().find(|(key, _)| key.starts_with(b"\xff\xff\x09")).unwrap();
    let parcel: Parcel = rows::decode(sent.1).unwrap();
    let mut other = Bench::new(Limits::default());
    other.one(Command::Register(register(4, 4, 1)));
    let arrive = |first| {
        let epoch = Epoch::default();
        let parcels = vec![parcel.clone()];
        Command::Entities(EntityCommand::Arrive { from: ShardId(0), epoch, first, parcels }.into())
    };
    other.one(arrive(1));
    assert_eq!(contents(&other, 4), [""; 0], "it has not agreed");
    other.one(add(4, 1, Some(ShardId(0))));
    for _ in 0..3 {
        other.one(arrive(2));
    }
    assert_eq!(contents(&other, 4), ["for 1: m"]);
    assert_eq!(waiting(&other, 4)[0].priority, Priority::Normal);
}

#[test]
fn the_largest_content_of_a_row_is_copied_whole() {
    let mut bench = bench();
    let content = "x".repeat(ROW_CONTENT_BYTES_MAX);
    bench.one(Command::Enqueue(message(1, "bob", "m", &content)));
    assert_eq!(contents(&bench, 2), [format!("for 1: {content}")]);
}

fn acknowledge(bench: &mut Bench, of: u8) {
    let items = waiting(bench, of).iter().map(Message::place).collect();
    bench.one(Command::Acknowledge { mailbox: mailbox(of), items });
}

/// How many blobs the shard holds, and how many it let go since this was last asked.
fn blobs(bench: &mut Bench) -> (usize, usize) {
    let held = blobs::held(&bench.current(), blobs::blob_id(0, 0), 9).unwrap().len();
    (held, bench.machine.take_released().len())
}

#[test]
fn a_blob_stays_until_the_last_copy_has_left() {
    for first in [1, 2] {
        let mut bench = bench();
        bench.machine.set_voters(vec![[1, 2, 3].into()]);
        let large = large(message(1, "bob", "m", "x"), 50, 500_000);
        bench.one(Command::Enqueue(large.clone()));
        bench.one(Command::Enqueue(large));
        bench.reload();
        let [own, copy] = [1, 2].map(|of| waiting(&bench, of).remove(0));
        assert_eq!((&copy.content[..], &copy.blob), (&b"for 1: "[..], &own.blob));
        assert_eq!(blobs(&mut bench), (1, 0));
        acknowledge(&mut bench, first);
        assert_eq!(blobs(&mut bench), (1, 0), "the other one waits");
        acknowledge(&mut bench, 3 - first);
        assert_eq!(blobs(&mut bench), (0, 1));
    }
}

#[test]
fn a_blob_stays_until_its_copy_is_in_the_other_shard() {
    let (mut bench, there) = (bench(), ShardId(5));
    bench.machine.set_voters(vec![[1, 2, 3].into()]);
    bench.one(add(1, 4, Some(there)));
    bench.one(Command::Link(LinkCommand::Remove { mailbox: mailbox(2), id: LINK }.into()));
    send(&mut bench, 1, "bob", "small");
    bench.one(Command::Enqueue(large(message(1, "bob", "m", "x"), 50, 500_000)));
    acknowledge(&mut bench, 1);
    assert_eq!(blobs(&mut bench), (1, 0), "it is on its way");
    let batch = entities::queries::batch(&bench.current(), there, 9, usize::MAX).unwrap();
    assert_eq!(batch.parcels.len(), 2);

    let mut other = Bench::new(Limits::default());
    other.machine.set_voters(vec![[3, 4, 5].into()]);
    other.one(Command::Register(register(4, 4, 1)));
    other.one(add(4, 1, Some(ShardId(0))));
    let mut arrive = |parcels: &[Parcel]| {
        let (from, epoch, parcels) = (ShardId(0), batch.epoch, parcels.to_vec());
        let command = EntityCommand::Arrive { from, epoch, first: batch.first, parcels };
        let command = Command::Entities(command.into());
        assert!(command.holds_blob());
        let outcome = other.one(command);
        let Outcome::Entities(EntityOutcome::Arrived { last }) = outcome else { unreachable!() };
        (last, contents(&other, 4).len(), blobs(&mut other))
    };
    assert_eq!(arrive(&batch.parcels), (1, 1, (0, 0)), "its content is not there yet");
    let mut parcels = batch.parcels.clone();
    let Parcel::Copy(copied) = &mut parcels[1] else { unreachable!() };
    copied.letter.blob.as_mut().unwrap().on = vec![4, 5];
    assert_eq!(arrive(&parcels), (2, 2, (1, 0)));
    assert_eq!(arrive(&parcels), (2, 2, (1, 0)), "once");
    acknowledge(&mut other, 4);
    assert_eq!(blobs(&mut other), (0, 1));

    for last in [1, 2, 2] {
        let sent = EntityCommand::Sent { to: there, last };
        bench.one(Command::Entities(sent.into()));
        assert_eq!(blobs(&mut bench).0, usize::from(last == 1));
    }
}
