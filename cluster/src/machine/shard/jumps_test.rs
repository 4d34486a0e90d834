//! Tests of how a shard applies jumps of the wall clock.

use heliograph_contracts::entities::{Cause, EntityId, EntityKind, Once, Timer};

use super::*;
use crate::{
    machine::{
        Command, Enqueue, EntityChange, EntityPlace, Limits, Register, Rules, queries,
        test_support::{Bench, mailbox, message},
    },
    model::{DeviceId, Priority, Slot},
};

const HOUR: u64 = 60 * 60 * 1000;
const DAY: u64 = 24 * HOUR;
const YEAR: u64 = 365 * DAY;
const NOON: u64 = 1_800_000_000_000;

const CONFIRM: Option<ClockAction> = Some(ClockAction::Confirm);
const RESET: Option<ClockAction> = Some(ClockAction::Reset);

fn shard_at(time_ms: u64) -> Bench {
    let mut bench = Bench::new(Limits::default());
    bench.at(time_ms);
    bench
}

/// Applies a clock command and reloads the machine. Returns whether the confirmed date changed.
fn clock(bench: &mut Bench, wall_ms: u64, action: Option<ClockAction>) -> bool {
    let outcome = bench.one(Command::Clock(ClockCommand { wall_ms, action }));
    bench.reload();
    outcome == Outcome::ClockAdjusted(true)
}

/// Stores a message and returns the date that its sender is given.
fn send(bench: &mut Bench, id: &str, ttl_ms: u64) -> u64 {
    match bench.one(Command::Enqueue(Enqueue { ttl_ms, ..message(1, "alice", id, "x") })) {
        Outcome::Enqueued { accepted_ms, .. } => accepted_ms,
        other => panic!("{other:?}"),
    }
}

fn set_timer(bench: &mut Bench, number: u8, after_ms: u64) {
    let change = EntityChange {
        entity: EntityPlace { slot: Slot(5), id: EntityId::new(EntityKind(1), "x").unwrap() },
        cause: Cause::Once(Once([number; 16])),
        answer: Some(Bytes::new()),
        read: None,
        rows: Vec::new(),
        sums: Vec::new(),
        timers: vec![Timer { name: vec![number].into(), set: Some((after_ms, Bytes::new())) }],
        parcels: Vec::new(),
        blobs: Vec::new(),
        index: None,
    };
    bench.one(Command::Entities(Box::new(EntityCommand::Change(change))));
}

fn timers_fired(bench: &Bench) -> u64 {
    entities::queries::counts(&bench.current()).unwrap().waiting
}

/// Expires everything that is due at `time_ms`, one message at a time and across restarts.
fn expire(bench: &mut Bench, time_ms: u64) {
    bench.at(time_ms);
    for _ in 0..20 {
        let due_ms = bench.machine.next_expiry(&bench.rows).unwrap();
        if due_ms.is_none_or(|due_ms| due_ms > bench.machine.time_ms()) {
            return;
        }
        bench.one(Command::Expire { limit: 1 });
        bench.reload();
    }
    panic!("expiry does not finish");
}

/// Returns the ids and dates of the waiting messages.
fn waiting(bench: &Bench) -> (Vec<String>, Vec<u64>) {
    let now_ms = bench.machine.time_ms();
    let mut all =
        queries::mailbox_pending(&bench.current(), &mailbox(1), None, 99, usize::MAX, now_ms)
            .unwrap();
    bench.machine.calendar().date_messages(&mut all);
    all.iter().map(|one| (one.message_id.as_str().to_owned(), one.accepted_ms)).unzip()
}

#[test]
fn jump_that_is_undone_leaves_no_trace() {
    let mut bench = shard_at(NOON);
    send(&mut bench, "before", DAY);
    set_timer(&mut bench, 1, DAY);
    assert!(!clock(&mut bench, NOON + YEAR, None));
    assert_eq!(send(&mut bench, "during", DAY), NOON + YEAR);
    expire(&mut bench, NOON + 8_000);
    assert_eq!(waiting(&bench).1, [NOON, NOON + YEAR]);

    assert!(!clock(&mut bench, NOON + 8_000, CONFIRM), "there is nothing left to confirm");
    assert_eq!(**bench.machine.calendar(), Calendar::default());
    assert_eq!((waiting(&bench).1, timers_fired(&bench)), (vec![NOON, NOON + 1], 0));
    expire(&mut bench, NOON + DAY + 1);
    assert_eq!((waiting(&bench).0.len(), timers_fired(&bench)), (0, 1));
}

#[test]
fn confirmation_expires_only_data_from_before_the_jump() {
    let mut bench = shard_at(NOON);
    for (number, id, ttl_ms) in [(1, "short", HOUR), (2, "medium", DAY), (3, "long", 3 * DAY)] {
        send(&mut bench, id, ttl_ms);
        set_timer(&mut bench, number, ttl_ms);
    }
    clock(&mut bench, NOON + 2 * DAY, None);
    send(&mut bench, "during", HOUR / 2);
    set_timer(&mut bench, 4, HOUR / 2);
    assert!(!clock(&mut bench, NOON + 2 * DAY + 1, RESET), "a reset never moves forward");
    assert!(clock(&mut bench, NOON + 2 * DAY + 2, CONFIRM));
    send(&mut bench, "after", HOUR / 2);
    set_timer(&mut bench, 5, HOUR / 2);

    expire(&mut bench, NOON + 1_000);
    let (ids, dates) = waiting(&bench);
    assert_eq!(ids, ["long", "during", "after"]);
    assert_eq!(dates, [NOON, NOON + 2 * DAY, NOON + 2 * DAY + 2]);
    assert_eq!(timers_fired(&bench), 2);
    expire(&mut bench, NOON + HOUR);
    assert_eq!((waiting(&bench).0, timers_fired(&bench)), (vec!["long".to_owned()], 4));
}

#[test]
fn confirmation_does_not_end_the_retention_after_an_early_pong() {
    let mut bench = shard_at(NOON);
    send(&mut bench, "retained", 30 * DAY);
    clock(&mut bench, NOON + 2 * DAY, None);
    let items = vec![(Priority::Normal, 1)];
    let retain = Command::Retain { mailbox: mailbox(1), items, retention_ms: DAY };
    assert_eq!(bench.one(retain), Outcome::Acknowledged { count: 1 });
    assert!(clock(&mut bench, NOON + 2 * DAY, CONFIRM));
    expire(&mut bench, NOON + 1_000);
    assert_eq!(waiting(&bench).0, ["retained"]);
}

#[test]
fn reset_corrects_dates_and_keeps_the_remaining_retention() {
    // Release 0.2.0 followed a wrong clock. Messages from before then are still here only because
    // nothing has expired them yet.
    let mut bench = shard_at(NOON + YEAR);
    assert_eq!(send(&mut bench, "future", DAY), NOON + YEAR);
    set_timer(&mut bench, 1, DAY);
    assert!(!clock(&mut bench, NOON + 1, CONFIRM), "a confirmation never moves back");
    assert!(!bench.machine.calendar().has_jump_held(NOON + 2 * YEAR, DAY));
    assert_eq!(send(&mut bench, "corrected", 2 * DAY), NOON + 1);
    assert!(clock(&mut bench, NOON + 2, RESET));
    assert_eq!(bench.machine.calendar().skew_ms(NOON + YEAR + 2, NOON + 2), 0);

    expire(&mut bench, NOON + YEAR + DAY - 1);
    assert_eq!((waiting(&bench).1, timers_fired(&bench)), (vec![NOON, NOON + 1], 0));
    expire(&mut bench, NOON + YEAR + DAY);
    assert_eq!((waiting(&bench).0, timers_fired(&bench)), (vec!["corrected".to_owned()], 1));
}

#[test]
fn reset_after_a_mistaken_confirmation_stops_catching_up() {
    let mut bench = shard_at(NOON);
    send(&mut bench, "before", DAY);
    clock(&mut bench, NOON + YEAR, CONFIRM);
    send(&mut bench, "during", DAY);
    assert!(clock(&mut bench, NOON + 2, RESET));
    expire(&mut bench, NOON + 1_000);
    assert_eq!(waiting(&bench).1, [NOON, NOON + 1]);
}

#[test]
fn correcting_the_clock_after_a_mistaken_reset_expires_nothing() {
    let mut bench = shard_at(NOON);
    send(&mut bench, "before", DAY);
    assert!(clock(&mut bench, NOON - YEAR, RESET));
    assert!(clock(&mut bench, NOON + 2, CONFIRM));
    expire(&mut bench, NOON + 1_000);
    assert_eq!(waiting(&bench).0, ["before"]);
}

#[test]
fn jump_has_held_a_day_after_its_last_large_change() {
    let mut calendar = Calendar::default();
    calendar.observe(NOON, NOON + YEAR);
    calendar.observe(NOON + HOUR, NOON + YEAR + HOUR + HOUR / 2);
    assert!(!calendar.has_jump_held(NOON + DAY - 1, DAY));
    assert!(calendar.has_jump_held(NOON + DAY, DAY));
    calendar.observe(NOON + 2 * HOUR, NOON + 2 * YEAR);
    assert!(!calendar.has_jump_held(NOON + DAY, DAY));
    assert!(calendar.has_jump_held(NOON + 2 * HOUR + DAY, DAY));
}

#[test]
fn calendar_stays_bounded_and_keeps_recent_dates() {
    let mut calendar = Calendar::default();
    for outage in 1..=1_000 {
        calendar.observe(NOON + outage, NOON + outage + outage * DAY);
        calendar.confirm(NOON + outage).unwrap();
    }
    assert!(rows::encode(&calendar, 0).len() < 2_000);
    assert_eq!(calendar.date(NOON + 990), NOON + 990 + 990 * DAY);
}

#[test]
fn unused_id_and_its_api_key_expire_by_elapsed_time_only() {
    let register = |owner: u8| {
        Command::Register(Register {
            mailbox: mailbox(1),
            device: DeviceId::new("alice").unwrap(),
            public_key: [owner; 32],
            signed: false,
            key_id: owner.into(),
            key_hash: [owner; 32],
            rules: Rules::FirstUse,
            clears: false,
        })
    };
    let mut bench = shard_at(NOON);
    assert_eq!(bench.one(register(1)), Outcome::Registered);
    for (wall_ms, action) in [(NOON + YEAR, None), (NOON + YEAR, CONFIRM), (NOON - YEAR, RESET)] {
        clock(&mut bench, wall_ms, action);
        assert_eq!(bench.one(register(2)), Outcome::DeviceTaken);
    }
    bench.at(NOON + 7 * DAY);
    assert_eq!(bench.one(register(2)), Outcome::Registered);
}

#[test]
fn clock_command_and_calendar_row_keep_their_bytes() {
    let command = Command::Clock(ClockCommand { wall_ms: 100_000, action: CONFIRM });
    assert_eq!(
        rmp_serde::to_vec(&command).unwrap(),
        b"\x81\xa5Clock\x92\xce\0\x01\x86\xa0\xa7confirm"
    );
    let mut bench = shard_at(9);
    bench.one(command);
    let row = bench.rows.get(&layout::calendar()).unwrap().unwrap();
    assert_eq!(hex::encode(&row[1..]), "929391920ace00018696c00093920ace000186a0c400c400");
}
