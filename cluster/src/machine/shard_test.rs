use std::{cell::Cell, collections::BTreeSet};

use bytes::Bytes;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::{
    super::{
        Bounds, Command, Effect, Enqueue, Limits, Outcome, Release, Removal, Rooms, Rules,
        ShardMachine, Shares, Turn, queries,
        test_support::{Bench, mailbox, message, register},
    },
    arrival::HELD_FOR_MAX,
};
use crate::{
    machine::{Gap, Origin},
    model::{DeviceId, MessageId, Priority, ROW_CONTENT_BYTES_MAX},
};

const NORMAL: Priority = Priority::Normal;

fn enqueue(bench: &mut Bench, message: Enqueue) -> Outcome {
    bench.one(Command::Enqueue(message))
}

fn accepted(outcome: &Outcome) -> (u64, bool) {
    match outcome {
        Outcome::Enqueued { seq, duplicate, .. } => (*seq, *duplicate),
        other => panic!("not accepted: {other:?}"),
    }
}

fn acknowledge(bench: &mut Bench, to: u8, items: &[(Priority, u64)]) -> u32 {
    let mailbox = mailbox(to);
    match bench.one(Command::Acknowledge { mailbox, items: items.to_vec() }) {
        Outcome::Acknowledged { count } => count,
        other => panic!("{other:?}"),
    }
}

fn pending(bench: &Bench, to: u8) -> Vec<(Priority, u64)> {
    let now_ms = bench.machine.time_ms();
    let found =
        queries::mailbox_pending(&bench.current(), &mailbox(to), None, 1000, usize::MAX, now_ms);
    found.unwrap().iter().map(|one| one.place()).collect()
}

#[test]
fn numbers_count_per_mailbox_and_priority() {
    let mut bench = Bench::new(Limits::default());
    let urgent = |id: &str| Enqueue { priority: Priority::Urgent, ..message(1, "a", id, id) };
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "1", "x"))), (1, false));
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "2", "x"))), (2, false));
    assert_eq!(accepted(&enqueue(&mut bench, urgent("3"))), (1, false));
    assert_eq!(accepted(&enqueue(&mut bench, message(2, "a", "1", "x"))), (1, false));
    assert_eq!(acknowledge(&mut bench, 1, &[(NORMAL, 1), (NORMAL, 2)]), 2);
    bench.reload();
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "b", "4", "x"))), (3, false));
    assert_eq!(pending(&bench, 1), [(Priority::Urgent, 1), (NORMAL, 3)]);
}

#[test]
fn a_restored_shard_gives_no_number_again() {
    const STEP: u64 = 1 << 32;
    let mut bench = Bench::new(Limits::default());
    enqueue(&mut bench, message(1, "a", "1", "x"));
    let restore = |bench: &mut Bench| {
        bench.machine.flush(&mut bench.rows).unwrap();
        ShardMachine::renumber(&mut bench.rows).unwrap();
        bench.reload();
    };
    restore(&mut bench);
    assert_eq!(pending(&bench, 1), [(NORMAL, 1)], "what waited keeps its number");
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "2", "x"))), (STEP + 1, false));
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "3", "x"))), (STEP + 2, false));
    assert_eq!(accepted(&enqueue(&mut bench, message(2, "a", "1", "x"))), (STEP + 1, false));
    restore(&mut bench);
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "4", "x"))), (2 * STEP + 1, false));
    let waiting = [1, STEP + 1, STEP + 2, 2 * STEP + 1].map(|seq| (NORMAL, seq));
    assert_eq!(pending(&bench, 1), waiting);
    assert_eq!(acknowledge(&mut bench, 1, &waiting), 4);
}

#[test]
fn same_message_again_answers_the_first_result() {
    let mut bench = Bench::new(Limits::default());
    bench.at(5_000);
    enqueue(&mut bench, message(1, "a", "1", "x"));
    bench.at(6_000);
    bench.reload();
    let urgent = Enqueue { priority: Priority::Urgent, ..message(1, "a", "1", "x") };
    let again = Outcome::Enqueued { seq: 1, accepted_ms: 5_000, duplicate: true };
    assert_eq!(enqueue(&mut bench, urgent), again);
    assert_eq!(acknowledge(&mut bench, 1, &[(NORMAL, 1)]), 1);
    assert_eq!(enqueue(&mut bench, message(1, "a", "1", "x")), again);
    assert_eq!(pending(&bench, 1), []);
    assert_eq!(enqueue(&mut bench, message(1, "a", "1", "y")), Outcome::Conflict);
}

#[test]
fn window_forgets_by_time_and_by_count() {
    let limits = Limits { dedup_window_ms: 1_000, dedup_entries_max: 64, ..Limits::default() };
    let mut bench = Bench::new(limits);
    enqueue(&mut bench, message(1, "a", "1", "x"));
    bench.at(999);
    assert!(accepted(&enqueue(&mut bench, message(1, "a", "1", "x"))).1);
    bench.at(1_000);
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "1", "x"))), (2, false));
    for id in 0..64 {
        enqueue(&mut bench, message(1, "a", &format!("n{id}"), "x"));
    }
    assert_eq!(bench.machine.remembered(), 64);
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "1", "x"))), (67, false));
    assert!(accepted(&enqueue(&mut bench, message(1, "a", "n63", "x"))).1);
}

#[test]
fn who_uses_the_id_of_another_gets_a_mark() {
    let mut bench = Bench::new(Limits::default());
    let shown = |bench: &Bench| {
        let found =
            queries::mailbox_pending(&bench.current(), &mailbox(1), None, 99, usize::MAX, 0);
        found.unwrap().iter().map(|one| one.message_id.clone()).collect::<Vec<_>>()
    };
    let mark = |id: &MessageId, sender: &str| id.marked(&DeviceId::new(sender).unwrap());
    let same = MessageId::new("same").unwrap();
    let senders: Vec<String> = (0..20).map(|number| format!("s{number}")).collect();
    for sender in &senders {
        let copy = Enqueue { origin: Origin::Settled, ..message(1, sender, "same", sender) };
        accepted(&enqueue(&mut bench, copy));
    }
    let mut expected = vec![same.clone()];
    expected.extend(senders[1..].iter().map(|sender| mark(&same, sender)));
    assert_eq!(shown(&bench), expected, "however many there are, none waits for another");
    let found_by = message(1, "x", "same", "").fingerprint;
    let found = queries::find_by_id(&bench.current(), &mailbox(1), found_by).unwrap();
    assert_eq!(found.iter().map(|one| one.message_id.clone()).collect::<Vec<_>>(), expected);
    let all: Vec<_> = found.iter().map(|one| (one.priority, one.seq)).collect();
    acknowledge(&mut bench, 1, &all);

    // Also when the first is gone: its recipient remembers the id. And nobody gets at the mark of somebody else.
    let theirs = mark(&same, "victim");
    for (sender, id) in [("thief", theirs.as_str()), ("victim", "same")] {
        let copy = Enqueue { origin: Origin::Settled, ..message(1, sender, id, sender) };
        accepted(&enqueue(&mut bench, copy));
    }
    bench.reload();
    assert_eq!(shown(&bench), [mark(&theirs, "thief"), theirs]);
}

/// Counts what is read.
struct Counting<'a, R>(&'a R, Cell<usize>);

impl<R: RowsRead> RowsRead for Counting<'_, R> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.1.set(self.1.get() + 1);
        self.0.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, storage::Error> {
        let rows = self.0.scan(from, to, limit)?;
        self.1.set(self.1.get() + 1 + rows.len());
        Ok(rows)
    }
}

#[test]
fn a_search_by_id_reads_what_it_finds_however_much_waits() {
    const WAITING: u64 = 100_000;
    let limits = Limits { mailbox_messages_max: u32::MAX, ..Limits::default() };
    let mut bench = Bench::new(limits);
    for number in 0..WAITING {
        enqueue(&mut bench, message(1, "a", &format!("m{number}"), "x"));
    }
    for is_written in [false, true] {
        if is_written {
            bench.reload();
        }
        for (id, seq) in [("m3", Some(4)), ("m99999", Some(WAITING)), ("absent", None)] {
            let current = bench.current();
            let rows = Counting(&current, Cell::default());
            let found_by = message(1, "x", id, "x").fingerprint;
            let found = queries::find_by_id(&rows, &mailbox(1), found_by).unwrap();
            assert_eq!(found.first().map(|found| found.seq), seq);
            assert!(rows.1.get() <= 3, "{} reads for {id}", rows.1.get());
        }
    }
}

/// Sends as part of a pipeline: message `number` behind `after`.
fn in_turn(id: &str, number: u16, after: Option<(&str, u16)>) -> Enqueue {
    let after = after.map(|(id, number)| (message(1, "a", id, id).fingerprint, number));
    Enqueue { turn: Turn::new(number, after), ..message(1, "a", id, id) }
}

#[test]
fn a_message_is_refused_until_the_one_before_it_had_its_turn() {
    let mut bench = Bench::new(Limits::default());
    let (third, second) = (in_turn("3", 13, Some(("2", 12))), in_turn("2", 12, Some(("1", 11))));
    assert_eq!(enqueue(&mut bench, third.clone()), Outcome::OutOfTurn);
    assert_eq!(enqueue(&mut bench, second.clone()), Outcome::OutOfTurn);
    assert_eq!(accepted(&enqueue(&mut bench, in_turn("1", 11, None))), (1, false));
    assert_eq!(enqueue(&mut bench, third.clone()), Outcome::OutOfTurn);
    // What was refused is not remembered by a replica that starts now, either.
    bench.reload();
    assert_eq!(accepted(&enqueue(&mut bench, second)), (2, false));
    bench.reload();
    assert_eq!(accepted(&enqueue(&mut bench, third)), (3, false));
}

#[test]
fn a_message_that_is_sent_again_has_its_turn_anew() {
    let mut bench = Bench::new(Limits::default());
    // It was accepted over an earlier connection.
    accepted(&enqueue(&mut bench, in_turn("old", 7, None)));
    let next = in_turn("3", 13, Some(("old", 12)));
    assert_eq!(enqueue(&mut bench, next.clone()), Outcome::OutOfTurn);
    let again = in_turn("old", 12, Some(("1", 11)));
    assert_eq!(enqueue(&mut bench, again.clone()), Outcome::OutOfTurn);
    accepted(&enqueue(&mut bench, in_turn("1", 11, None)));
    assert_eq!(accepted(&enqueue(&mut bench, again)), (1, true));
    assert_eq!(accepted(&enqueue(&mut bench, next)), (3, false));
}

#[test]
fn those_behind_a_refused_message_have_their_turn_in_the_same_batch() {
    let mut bench = Bench::new(Limits { mailbox_messages_max: 0, ..Limits::default() });
    let first = in_turn("1", 11, None);
    let (second, third) = (in_turn("2", 12, Some(("1", 11))), in_turn("3", 13, Some(("2", 12))));
    let commands = [first, second.clone(), third].map(Command::Enqueue);
    let outcomes = bench.apply(0, commands.to_vec()).outcomes;
    assert_eq!(outcomes, [Outcome::MailboxFull, Outcome::MailboxFull, Outcome::MailboxFull]);
    // A later one has to ask anew: replicas that start in between do not know.
    assert_eq!(enqueue(&mut bench, second), Outcome::OutOfTurn);
}

#[test]
fn beside_a_release_without_marks_copies_of_one_id_are_bounded() {
    let mut bench = Bench::new(Limits::default());
    for sender in 0..HELD_FOR_MAX {
        accepted(&enqueue(&mut bench, message(1, &format!("s{sender}"), "same", "x")));
    }
    let refused = enqueue(&mut bench, message(1, "one more", "same", "x"));
    assert_eq!(refused, Outcome::MailboxFull);
    acknowledge(&mut bench, 1, &[(NORMAL, 1)]);
    accepted(&enqueue(&mut bench, message(1, "one more", "same", "x")));
}

#[test]
fn bounds_come_through_the_log_and_stay() {
    let mut bench = Bench::new(Limits::default());
    let fits = |bench: &mut Bench, id: &str| {
        enqueue(bench, message(1, "a", id, "x")) != Outcome::MailboxFull
    };
    for id in ["1", "2", "3"] {
        assert!(fits(&mut bench, id));
    }
    let bounds = Bounds {
        mailbox_messages_max: 3,
        unregistered_messages_max: 1,
        ..Bounds::formed(&bench.limits)
    };
    assert_eq!(bench.one(Command::Bound(bounds.into())), Outcome::Bounded);
    assert!(!fits(&mut bench, "4"), "what is there stays, and no more comes");
    bench.reload();
    assert_eq!(Bounds::read(&bench.rows, &bench.limits).unwrap(), bounds);
    assert!(!fits(&mut bench, "4"));
    let for_nobody = |id| Command::EnqueueForNobody(message(2, "a", id, "x").into());
    assert!(matches!(bench.one(for_nobody("1")), Outcome::Enqueued { .. }));
    assert_eq!(bench.one(for_nobody("2")), Outcome::MailboxFull);
    assert_eq!(acknowledge(&mut bench, 1, &[(NORMAL, 1)]), 1);
    assert!(fits(&mut bench, "4"));
}

#[test]
fn a_mailbox_may_have_a_size_of_its_own() {
    let mut bench = Bench::new(Limits { mailbox_messages_max: 2, ..Limits::default() });
    let fits = |bench: &mut Bench, to, id: &str| {
        enqueue(bench, message(to, "a", id, "x")) != Outcome::MailboxFull
    };
    let rooms = Rooms([(mailbox(1), (3, 1 << 20))].into());
    assert_eq!(bench.one(Command::Rooms(rooms.clone().into())), Outcome::Bounded);
    bench.reload();
    assert_eq!(Rooms::read(&bench.rows).unwrap(), rooms);
    let taken = ["1", "2", "3", "4"].map(|id| (fits(&mut bench, 1, id), fits(&mut bench, 2, id)));
    assert_eq!(taken, [(true, true), (true, true), (true, false), (false, false)]);
    bench.one(Command::Rooms(Rooms::default().into()));
    bench.reload();
    assert!(!fits(&mut bench, 1, "5"), "it keeps what it has");
    assert_eq!(Rooms::read(&bench.rows).unwrap(), Rooms::default());
}

#[test]
fn what_waits_of_a_sender_is_counted_over_all_mailboxes() {
    let mut bench = Bench::new(Limits { shares: Shares::ALL, ..Limits::default() });
    let of = |to, id: String, origin| Enqueue { origin, ..message(to, "a", &id, "x") };
    for number in 0..20 {
        for to in [1, 2] {
            accepted(&enqueue(&mut bench, of(to, format!("m{number}"), Origin::Settled)));
        }
        accepted(&enqueue(&mut bench, of(3, format!("m{number}"), Origin::Domain)));
    }
    let notable = bench.machine.notable_senders();
    assert_eq!(
        (notable.len(), notable[0].1.messages),
        (1, 40),
        "what a domain says does not count"
    );
    bench.reload();
    assert_eq!(bench.machine.notable_senders(), notable);
    for to in [1, 2] {
        let all: Vec<_> = (1..=20).map(|seq| (NORMAL, seq)).collect();
        assert_eq!(acknowledge(&mut bench, to, &all), 20);
    }
    assert_eq!(bench.machine.notable_senders(), []);
}

#[test]
fn acknowledging_takes_exactly_what_is_named() {
    let mut bench = Bench::new(Limits::default());
    for id in ["1", "2", "3"] {
        enqueue(&mut bench, message(1, "a", id, id));
    }
    let items = [(NORMAL, 2), (NORMAL, 2), (NORMAL, 9), (Priority::Urgent, 1)];
    assert_eq!(acknowledge(&mut bench, 1, &items), 1);
    assert_eq!(acknowledge(&mut bench, 1, &items), 0);
    assert_eq!(acknowledge(&mut bench, 2, &[(NORMAL, 1)]), 0);
    assert_eq!(pending(&bench, 1), [(NORMAL, 1), (NORMAL, 3)]);
    assert_eq!(acknowledge(&mut bench, 1, &[(NORMAL, 3), (NORMAL, 1)]), 2);
    let counts = queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap();
    assert_eq!((counts.bytes, counts.lanes[1].count, counts.lanes[1].next_seq), (0, 0, 4));
    assert_eq!(bench.machine.next_expiry(&bench.rows).unwrap(), None);
}

#[test]
fn full_mailbox_refuses_until_there_is_room() {
    let limits = Limits { mailbox_messages_max: 2, ..Limits::default() };
    let mut bench = Bench::new(limits);
    enqueue(&mut bench, message(1, "a", "1", "x"));
    enqueue(&mut bench, message(1, "a", "2", "x"));
    assert_eq!(enqueue(&mut bench, message(1, "a", "3", "x")), Outcome::MailboxFull);
    accepted(&enqueue(&mut bench, message(2, "a", "3", "x")));
    acknowledge(&mut bench, 1, &[(NORMAL, 1)]);
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "3", "x"))), (3, false));

    let mut bench = Bench::new(Limits { mailbox_bytes_max: 4_096, ..Limits::default() });
    let large = "x".repeat(3_000);
    accepted(&enqueue(&mut bench, message(1, "a", "1", &large)));
    assert_eq!(enqueue(&mut bench, message(1, "a", "2", &large)), Outcome::MailboxFull);
    accepted(&enqueue(&mut bench, message(1, "a", "3", "x")));
}

#[test]
fn oversized_content_is_refused() {
    let mut bench = Bench::new(Limits::default());
    let content = Bytes::from(vec![0; ROW_CONTENT_BYTES_MAX + 1]);
    let large = Enqueue { content, ..message(1, "a", "1", "x") };
    assert_eq!(enqueue(&mut bench, large), Outcome::TooLarge);
}

#[test]
fn largest_message_fits_a_row() {
    let mut bench = Bench::new(Limits::default());
    let content = Bytes::from(vec![7; ROW_CONTENT_BYTES_MAX]);
    let (sender, id) = ("s".repeat(128), "m".repeat(128));
    for number in 0..HELD_FOR_MAX {
        let sender = format!("{number}{}", &sender[1..]);
        let large = Enqueue { content: content.clone(), ..message(1, &sender, &id, "x") };
        accepted(&enqueue(&mut bench, large));
    }
    bench.reload();
    let largest = bench.rows.iter().map(|(_, value)| value.len()).max().unwrap();
    assert!(largest > ROW_CONTENT_BYTES_MAX && largest <= 64 * 1024, "{largest}");
}

#[test]
fn flushed_rows_stay_small() {
    let mut bench = Bench::new(Limits::default());
    bench.at(u64::from(u32::MAX) * 1000);
    for id in 0..3_000 {
        enqueue(&mut bench, message(1, "a", &id.to_string(), "x"));
    }
    bench.machine.flush(&mut bench.rows).unwrap();
    let parts: Vec<_> =
        bench.rows.iter().filter(|(key, _)| key.starts_with(&[255, 255, 2])).collect();
    assert_eq!(parts.len(), 3);
    assert!(parts.iter().all(|(_, value)| value.len() <= 64 * 1024));
}

#[test]
fn due_messages_expire_in_order_and_leave_gaps() {
    let mut bench = Bench::new(Limits::default());
    for (id, ttl_ms) in [("1", 30), ("2", 10), ("3", 20), ("4", 500)] {
        enqueue(&mut bench, Enqueue { ttl_ms, ..message(1, "a", id, id) });
    }
    assert_eq!(bench.machine.next_expiry(&bench.rows).unwrap(), Some(10));
    let nothing = bench.apply(9, vec![Command::Expire { limit: 10 }]);
    assert_eq!(nothing.outcomes, [Outcome::Expired { count: 0, more: false }]);
    let some = bench.apply(30, vec![Command::Expire { limit: 2 }]);
    assert_eq!(some.outcomes, [Outcome::Expired { count: 2, more: true }]);
    let items = vec![(NORMAL, 2), (NORMAL, 3)];
    let reason = Removal::Expired;
    assert_eq!(some.effects, [Effect::Removed { mailbox: mailbox(1), items, reason }]);
    // The last one is due: readers do not see it any more, the lane still does.
    assert_eq!(pending(&bench, 1), [(NORMAL, 4)]);
    let lane = queries::read_lane(&bench.current(), &mailbox(1), NORMAL, 1, 9, usize::MAX).unwrap();
    let seqs: Vec<_> = lane.items.iter().map(|one| one.seq).collect();
    assert_eq!((seqs, lane.end), (vec![1, 4], 5));
    assert_eq!(lane.gaps, [Gap { from: 2, to: 3, reason }]);
    bench.one(Command::Expire { limit: 9 });
    bench.reload();
    let lane = queries::read_lane(&bench.current(), &mailbox(1), NORMAL, 2, 9, usize::MAX).unwrap();
    assert_eq!(lane.gaps, [Gap { from: 2, to: 3, reason }]);
    // Past the gap the recipient knows of it.
    acknowledge(&mut bench, 1, &[(NORMAL, 4)]);
    let lane = queries::read_lane(&bench.current(), &mailbox(1), NORMAL, 1, 9, usize::MAX).unwrap();
    assert_eq!((lane.gaps, lane.end), (vec![], 5));
}

#[test]
fn expired_message_id_is_still_a_duplicate() {
    let mut bench = Bench::new(Limits::default());
    enqueue(&mut bench, Enqueue { ttl_ms: 10, ..message(1, "a", "1", "x") });
    bench.apply(10, vec![Command::Expire { limit: 9 }]);
    assert!(accepted(&enqueue(&mut bench, message(1, "a", "1", "x"))).1);
}

#[test]
fn gaps_are_bounded() {
    let mut bench = Bench::new(Limits { gaps_max: 3, ..Limits::default() });
    for id in 0..10 {
        let ttl_ms = if id % 2 == 0 { 10 } else { 1_000 };
        enqueue(&mut bench, Enqueue { ttl_ms, ..message(1, "a", &id.to_string(), "x") });
    }
    bench.apply(10, vec![Command::Expire { limit: 99 }]);
    let lane =
        queries::read_lane(&bench.current(), &mailbox(1), NORMAL, 1, 99, usize::MAX).unwrap();
    assert_eq!(lane.gaps.iter().map(|gap| gap.from).collect::<Vec<_>>(), [5, 7, 9]);
}

#[test]
fn wish_to_wait_is_cut_to_the_limit() {
    let mut bench = Bench::new(Limits { ttl_max_ms: 100, ..Limits::default() });
    enqueue(&mut bench, Enqueue { ttl_ms: u64::MAX, ..message(1, "a", "1", "x") });
    assert_eq!(bench.machine.next_expiry(&bench.rows).unwrap(), Some(100));
}

#[test]
fn shard_time_never_goes_back() {
    let mut bench = Bench::new(Limits::default());
    bench.at(100);
    bench.at(50);
    assert_eq!(bench.machine.time_ms(), 100);
    bench.reload();
    assert_eq!(bench.machine.time_ms(), 100);
}

#[test]
fn reads_are_paged_by_count_and_bytes() {
    let mut bench = Bench::new(Limits::default());
    for id in 0..40 {
        enqueue(&mut bench, message(1, "a", &id.to_string(), &"x".repeat(1_000)));
    }
    let read = |after, limit, bytes_max| {
        let found =
            queries::mailbox_pending(&bench.current(), &mailbox(1), after, limit, bytes_max, 0)
                .unwrap();
        found.iter().map(|one| one.seq).collect::<Vec<_>>()
    };
    assert_eq!(read(None, 3, usize::MAX), [1, 2, 3]);
    assert_eq!(read(Some((NORMAL, 3)), 2, usize::MAX), [4, 5]);
    assert_eq!(read(None, 99, 0), [1]);
    assert_eq!(read(None, 99, 2_200), [1, 2]);
    assert_eq!(read(None, 99, usize::MAX).len(), 40);
    assert_eq!(read(Some((Priority::Low, 1)), 9, usize::MAX), [] as [u64; 0]);
    let lane = |from, limit, bytes_max| {
        let read =
            queries::read_lane(&bench.current(), &mailbox(1), NORMAL, from, limit, bytes_max)
                .unwrap();
        (read.items.len(), read.end)
    };
    assert_eq!(lane(1, 3, usize::MAX), (3, 4));
    assert_eq!(lane(1, 99, 2_200), (2, 3));
    assert_eq!(lane(30, 99, usize::MAX), (11, 41));
    assert_eq!(lane(41, 99, usize::MAX), (0, 41));
}

#[test]
fn register_keeps_the_first_public_key() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.one(Command::Register(register(1, 7, 100))), Outcome::Registered);
    assert_eq!(bench.one(Command::Register(register(1, 7, 100))), Outcome::Registered);
    assert_eq!(bench.one(Command::Register(register(1, 8, 101))), Outcome::DeviceTaken);
    let unsigned = super::super::Register { signed: false, ..register(1, 7, 102) };
    assert_eq!(bench.one(Command::Register(unsigned)), Outcome::DeviceTaken);
    assert_eq!(bench.one(Command::Register(register(1, 7, 103))), Outcome::Registered);
    let device = queries::device(&bench.current(), &mailbox(1)).unwrap().unwrap();
    assert_eq!(device.key_ids, [100, 103]);
    let key = queries::key(&bench.current(), mailbox(1).slot(), 103).unwrap().unwrap();
    assert_eq!((key.mailbox, key.device), (mailbox(1), device.device));
}

/// In milliseconds.
const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const WEEK_MS: u64 = 7 * DAY_MS;

fn by_first_use(public_key: u8, key_id: u64, signed: bool) -> Command {
    let register = register(1, public_key, key_id);
    Command::Register(super::super::Register { signed, rules: Rules::FirstUse, ..register })
}

fn use_key(key_id: u64) -> Command {
    Command::UseKey { mailbox: mailbox(1), key_id }
}

fn ended(key_ids: &[u64]) -> Outcome {
    Outcome::KeysRevoked { key_ids: key_ids.to_vec() }
}

fn key_ids(bench: &Bench) -> Vec<u64> {
    queries::device(&bench.current(), &mailbox(1)).unwrap().unwrap().key_ids
}

#[test]
fn the_first_use_decides_whose_a_device_is() {
    let mut bench = Bench::new(Limits::default());
    assert_eq!(bench.one(by_first_use(7, 1, false)), Outcome::Registered);
    assert_eq!(bench.one(by_first_use(7, 2, false)), Outcome::Registered, "the answer was lost");
    assert_eq!(bench.one(by_first_use(8, 3, false)), Outcome::DeviceTaken);
    assert_eq!(bench.one(use_key(9)), ended(&[]), "there is no such key");
    let used = bench.apply(1, vec![use_key(2)]);
    assert_eq!(used.outcomes, [ended(&[1])]);
    assert_eq!(used.effects, [Effect::KeysRevoked { mailbox: mailbox(1), key_ids: vec![1] }]);
    assert_eq!(bench.one(by_first_use(7, 4, false)), Outcome::DeviceTaken);
    let shown =
        super::super::Register { signed: false, rules: Rules::WithKey, ..register(1, 7, 5) };
    assert_eq!(bench.one(Command::Register(shown)), Outcome::Registered);
    assert_eq!(key_ids(&bench), [2, 5]);
}

#[test]
fn a_key_ends_when_the_one_that_takes_its_place_is_used() {
    let mut bench = Bench::new(Limits { device_keys_max: 3, ..Limits::default() });
    bench.one(by_first_use(7, 1, true));
    bench.one(use_key(1));
    let rotate = |before, key_id| {
        let rotate =
            super::super::Rotate { mailbox: mailbox(1), before, key_id, key_hash: [9; 32] };
        Command::Rotate(rotate.into())
    };
    assert_eq!(bench.one(rotate(9, 2)), Outcome::DeviceTaken, "it has no such key");
    assert_eq!(bench.one(rotate(1, 2)), Outcome::Registered);
    assert_eq!(bench.one(rotate(1, 2)), Outcome::Registered, "the answer was lost");
    assert_eq!(bench.one(rotate(2, 1)), Outcome::KeyIdTaken);
    assert_eq!(bench.one(use_key(1)), ended(&[]));
    // Nobody used those that were asked for meanwhile.
    bench.one(rotate(1, 3));
    bench.one(rotate(1, 4));
    assert_eq!(key_ids(&bench), [1, 3, 4]);
    bench.reload();
    assert_eq!(bench.one(use_key(3)), ended(&[1]));
    assert_eq!(bench.one(use_key(3)), ended(&[]));
    assert_eq!(key_ids(&bench), [3, 4]);
    assert_eq!(bench.one(use_key(4)), ended(&[]), "what it was to end has ended");
}

#[test]
fn the_first_proof_ends_what_others_got_before() {
    let mut bench = Bench::new(Limits::default());
    bench.one(by_first_use(7, 1, false));
    assert_eq!(bench.one(by_first_use(7, 2, true)), Outcome::Registered);
    assert_eq!(key_ids(&bench), [2], "nobody had used the other");
    assert_eq!(bench.one(by_first_use(7, 3, false)), Outcome::DeviceTaken);
    assert_eq!(bench.one(by_first_use(7, 4, true)), Outcome::Registered);
    assert_eq!(bench.one(use_key(4)), ended(&[]));
    assert_eq!(key_ids(&bench), [2, 4], "each was given to its owner");

    let mut bench = Bench::new(Limits::default());
    bench.one(by_first_use(7, 1, false));
    bench.one(use_key(1));
    assert_eq!(bench.one(by_first_use(7, 2, true)), Outcome::Registered);
    assert_eq!(key_ids(&bench), [2], "somebody had used it, who knew the public key");
    assert_eq!(bench.one(by_first_use(7, 3, true)), Outcome::Registered);
    assert_eq!(key_ids(&bench), [2, 3]);
}

#[test]
fn an_id_that_nobody_used_is_anybodys_after_a_week() {
    for signed in [false, true] {
        let mut bench = Bench::new(Limits::default());
        bench.apply(1000, vec![by_first_use(7, 1, signed)]);
        let late = |bench: &mut Bench, after: u64| {
            bench.apply(1000 + after, vec![by_first_use(8, 2, false)]).outcomes[0].clone()
        };
        assert_eq!(late(&mut bench, WEEK_MS - 1), Outcome::DeviceTaken);
        assert_eq!(late(&mut bench, WEEK_MS), Outcome::Registered);
        assert_eq!(key_ids(&bench), [2]);
        bench.one(use_key(2));
        let later = bench.apply(1000 + 9 * WEEK_MS, vec![by_first_use(9, 3, false)]);
        assert_eq!(later.outcomes, [Outcome::DeviceTaken]);
    }
}

#[test]
fn who_registered_before_first_use_counted_keeps_the_id() {
    let mut bench = Bench::new(Limits::default());
    bench.one(Command::Register(super::super::Register { signed: false, ..register(1, 7, 1) }));
    assert_eq!(bench.one(by_first_use(7, 2, false)), Outcome::DeviceTaken);
    let later = bench.apply(9 * WEEK_MS, vec![by_first_use(8, 3, false)]);
    assert_eq!(later.outcomes, [Outcome::DeviceTaken]);
}

#[test]
fn an_operator_gives_a_device_to_another_key() {
    let mut bench = Bench::new(Limits::default());
    bench.apply(1000, vec![by_first_use(7, 1, true), use_key(1)]);
    let device = register(1, 7, 1).device;
    let public_key = [8; 32];
    let release =
        Release { mailbox: mailbox(1), device, public_key, since_ms: 2000, clears: false };
    let release = Command::Release(release);
    assert_eq!(bench.apply(3000, vec![release.clone()]).outcomes, [ended(&[1])]);
    // Its phone was on a journey.
    bench.at(9 * WEEK_MS);
    assert_eq!(bench.one(by_first_use(7, 2, true)), Outcome::DeviceTaken);
    assert_eq!(bench.one(by_first_use(8, 3, false)), Outcome::Registered);
    assert_eq!(bench.one(release), ended(&[]), "the operator's answer was lost");
    assert_eq!(key_ids(&bench), [3]);
}

#[test]
fn an_id_of_an_older_gateway_waits_for_its_key_and_puts_nobody_out() {
    let mut bench = Bench::new(Limits::default());
    let reserve = |key: u8| {
        let device = register(1, 7, 1).device;
        Command::Release(Release {
            mailbox: mailbox(1),
            device,
            public_key: [key; 32],
            since_ms: 0,
            clears: false,
        })
    };
    assert_eq!(bench.one(reserve(7)), Outcome::Registered);
    assert_eq!(bench.one(reserve(7)), ended(&[]), "again changes nothing");
    assert_eq!(bench.one(reserve(8)), Outcome::DeviceTaken);
    bench.at(9 * WEEK_MS);
    assert_eq!(bench.one(by_first_use(8, 1, false)), Outcome::DeviceTaken);
    assert_eq!(bench.one(by_first_use(7, 2, false)), Outcome::Registered);
    assert_eq!(bench.one(reserve(8)), Outcome::DeviceTaken);
    assert_eq!(key_ids(&bench), [2]);
}

#[test]
fn for_an_id_that_nobody_registered_little_waits_and_for_a_day() {
    let mut bench = Bench::new(Limits::default());
    let send = |bench: &mut Bench, number: usize, bytes: usize| {
        let message = message(1, "a", &number.to_string(), &"x".repeat(bytes));
        let message = Enqueue { ttl_ms: 90 * DAY_MS, ..message };
        bench.one(Command::EnqueueForNobody(message.into()))
    };
    for number in 0..32 {
        assert_eq!(accepted(&send(&mut bench, number, 10)), (number as u64 + 1, false));
    }
    assert_eq!(send(&mut bench, 32, 10), Outcome::MailboxFull);
    assert_eq!(accepted(&send(&mut bench, 31, 10)), (32, true), "it was accepted before");
    // Whoever registers has all the room that there is, and what came before.
    assert_eq!(accepted(&enqueue(&mut bench, message(1, "a", "more", "x"))), (33, false));
    let expire = Command::Expire { limit: 99 };
    let expired = bench.apply(DAY_MS + 1, vec![expire]);
    assert_eq!(expired.outcomes, [Outcome::Expired { count: 33, more: false }]);
    let taken =
        (100..200).take_while(|number| send(&mut bench, *number, 60_000) != Outcome::MailboxFull);
    assert_eq!(taken.count(), 17, "a mebibyte");
    // The leader had not heard yet that somebody registered it.
    bench.one(Command::Register(register(1, 7, 100)));
    for number in 200..240 {
        assert_ne!(send(&mut bench, number, 10), Outcome::MailboxFull);
    }
    let expired = bench.apply(2 * DAY_MS + 1, vec![Command::Expire { limit: 99 }]);
    assert_eq!(expired.outcomes, [Outcome::Expired { count: 17, more: false }]);
}

#[test]
fn senders_and_new_devices_fill_only_their_share_of_an_unregistered_mailbox() {
    let mut bench = Bench::new(Limits::default());
    let mut flood = |sender: &str, origin| {
        let accepted = (0..40).take_while(|number| {
            let message =
                Enqueue { origin, ..message(1, sender, &format!("{sender}{number}"), "x") };
            bench.one(Command::EnqueueUnregistered(message.into())) != Outcome::MailboxFull
        });
        accepted.count()
    };
    assert_eq!(["a", "b", "c"].map(|sender| flood(sender, Origin::Newcomer)), [8, 8, 0]);
    assert_eq!(["d", "e", "f"].map(|sender| flood(sender, Origin::Settled)), [8, 8, 0]);
}

#[test]
fn key_id_of_another_device_is_not_overwritten() {
    let mut bench = Bench::new(Limits::default());
    bench.one(Command::Register(register(1, 7, 100)));
    let mut other = register(2, 7, 100);
    // The same slot, another mailbox.
    other.mailbox = mailbox(1);
    other.mailbox.0[15] = 0;
    assert_eq!(bench.one(Command::Register(other)), Outcome::KeyIdTaken);
    let key = queries::key(&bench.current(), mailbox(1).slot(), 100).unwrap().unwrap();
    assert_eq!(key.mailbox, mailbox(1));
}

#[test]
fn ninth_key_drops_the_oldest() {
    let mut bench = Bench::new(Limits::default());
    for key_id in 1..=8 {
        bench.one(Command::Register(register(1, 7, key_id)));
    }
    let applied = bench.apply(0, vec![Command::Register(register(1, 7, 9))]);
    let dropped = Effect::KeysRevoked { mailbox: mailbox(1), key_ids: vec![1] };
    assert_eq!(applied.effects, [dropped]);
    let slot = mailbox(1).slot();
    let stands = |id: &u64| queries::key(&bench.current(), slot, *id).unwrap().is_some();
    assert_eq!((1..=9).filter(stands).collect::<Vec<_>>(), (2..=9).collect::<Vec<_>>());
}

#[test]
fn revoked_keys_are_gone() {
    let mut bench = Bench::new(Limits::default());
    for key_id in 1..=3 {
        bench.one(Command::Register(register(1, 7, key_id)));
    }
    let mailbox = mailbox(1);
    let revoke = |bench: &mut Bench, key_id| bench.one(Command::RevokeKey { mailbox, key_id });
    let revoked = |ids: &[u64]| Outcome::KeysRevoked { key_ids: ids.to_vec() };
    assert_eq!(revoke(&mut bench, Some(2)), revoked(&[2]));
    assert_eq!(revoke(&mut bench, Some(2)), revoked(&[]));
    assert_eq!(revoke(&mut bench, None), revoked(&[1, 3]));
    assert_eq!(queries::key(&bench.current(), mailbox.slot(), 1).unwrap(), None);
    assert_eq!(
        queries::device(&bench.current(), &mailbox).unwrap().unwrap().key_ids,
        [] as [u64; 0]
    );
}

#[test]
fn unknown_row_version_is_refused() {
    let mut bench = Bench::new(Limits::default());
    enqueue(&mut bench, message(1, "a", "1", "x"));
    bench.reload();
    let key = &super::super::layout::mailbox(&mailbox(1));
    let mut value = bench.rows.get(key).unwrap().unwrap().to_vec();
    value[0] = 9;
    bench.rows.put(key, Bytes::from(value));
    let error = queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap_err();
    assert!(matches!(error, heliograph_storage::Error::Version { version: 9, .. }), "{error}");
    bench.rows.put(key, Bytes::from_static(&[1, 0xc1]));
    let error = queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap_err();
    assert!(matches!(error, heliograph_storage::Error::Damage { .. }), "{error}");
}

#[test]
fn machine_writes_nothing_that_is_not_needed() {
    let mut bench = Bench::new(Limits::default());
    enqueue(&mut bench, message(1, "a", "1", "x"));
    assert!(bench.rows.is_empty(), "a message that comes and goes is never a row");
    bench.apply(1, vec![Command::Expire { limit: 9 }]);
    let kinds: BTreeSet<_> = bench.rows.iter().map(|(key, _)| (key[0], key[2])).collect();
    assert_eq!(bench.rows.len(), 3, "message and its entries in both indexes: {kinds:?}");
    acknowledge(&mut bench, 1, &[(NORMAL, 1)]);
    acknowledge(&mut bench, 5, &[(NORMAL, 1)]);
    assert!(bench.rows.is_empty(), "the mailbox waits, and one that never was has nothing");
    bench.reload();
    let kinds: BTreeSet<_> = bench.rows.iter().map(|(key, _)| (key[0], key[2])).collect();
    assert_eq!(bench.rows.len(), 3, "mailbox, clock and deduplication: {kinds:?}");
}
