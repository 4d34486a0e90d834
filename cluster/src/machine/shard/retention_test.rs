use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use crate::machine::{
    Command, Enqueue, Limits, Origin, Receipt, Shares, queries, sender_hash,
    test_support::{Bench, large, mailbox, message},
};

const NORMAL: Priority = Priority::Normal;
const RETENTION_MS: u64 = 1_000;

fn limited(messages: u32, bytes: u64) -> Bench {
    Bench::new(Limits {
        mailbox_messages_max: messages,
        mailbox_bytes_max: bytes,
        shares: Shares::ALL,
        ..Limits::default()
    })
}

fn enqueue(bench: &mut Bench, message: Enqueue) {
    let outcome = bench.one(Command::Enqueue(message));
    assert!(matches!(outcome, Outcome::Enqueued { duplicate: false, .. }), "{outcome:?}");
}

fn send(bench: &mut Bench, id: &str) {
    enqueue(bench, Enqueue { origin: Origin::Settled, ..message(1, "a", id, id) });
}

fn retain(bench: &mut Bench, to: u8, items: &[(Priority, u64)]) -> Outcome {
    let (mailbox, items) = (mailbox(to), items.to_vec());
    bench.one(Command::Retain { mailbox, items, retention_ms: RETENTION_MS })
}

fn acknowledge(bench: &mut Bench, place: (Priority, u64)) -> Outcome {
    bench.one(Command::Acknowledge { mailbox: mailbox(1), items: vec![place] })
}

/// Returns the ids that a REST read returns.
fn received(bench: &Bench, to: u8) -> Vec<String> {
    let (rows, now_ms) = (bench.current(), bench.machine.time_ms());
    let all = queries::mailbox_pending(&rows, &mailbox(to), None, 99, usize::MAX, now_ms).unwrap();
    all.iter().map(|message| message.message_id.as_str().to_owned()).collect()
}

/// Returns the sequence numbers that a new subscription gets, and the number of skipped ranges.
fn pushed(bench: &Bench) -> (Vec<u64>, usize) {
    let read = queries::read_lane(&bench.current(), &mailbox(1), NORMAL, 1, 99, 1 << 20).unwrap();
    (read.items.iter().map(|message| message.seq).collect(), read.gaps.len())
}

/// Returns a message that asks for a receipt, which is delivered to mailbox `reply_to`.
fn with_receipt(to: u8, reply_to: u8, id: &str) -> Enqueue {
    let letter = message(reply_to, "b", &format!("receipt-{id}"), "acknowledged");
    let letter = Enqueue { origin: Origin::Asked, ..letter };
    let receipt = Receipt { to: None, letter, expired: Bytes::from_static(b"expired") };
    Enqueue { origin: Origin::Settled, receipt: Some(receipt.into()), ..message(to, "a", id, "x") }
}

#[test]
fn retained_message_is_received_but_not_pushed_until_it_is_acknowledged() {
    let mut bench = Bench::new(Limits::default());
    send(&mut bench, "flushed");
    send(&mut bench, "pending");
    bench.reload();
    send(&mut bench, "unflushed");
    let items = [(NORMAL, 1), (NORMAL, 3), (NORMAL, 9)];
    assert_eq!(retain(&mut bench, 1, &items), Outcome::Acknowledged { count: 2 });
    assert_eq!(retain(&mut bench, 1, &items), Outcome::Acknowledged { count: 0 });
    for _ in 0..2 {
        assert_eq!(received(&bench, 1), ["flushed", "pending", "unflushed"]);
        assert_eq!(pushed(&bench), (vec![2], 0));
        bench.reload();
    }
    let fingerprint = message(1, "a", "unflushed", "").fingerprint;
    let found = queries::find_by_id(&bench.current(), &mailbox(1), fingerprint).unwrap();
    assert_eq!((found[0].seq, found[0].is_retained), (3, true));
    assert_eq!(acknowledge(&mut bench, (NORMAL, 3)), Outcome::Acknowledged { count: 1 });
    assert_eq!(received(&bench, 1), ["flushed", "pending"]);
}

#[test]
fn acknowledging_a_retained_message_leaves_the_same_rows_as_a_direct_acknowledgement() {
    let [direct, retained] = [false, true].map(|retains| {
        let mut bench = Bench::new(Limits::default());
        bench.machine.set_voters(vec![BTreeSet::from([1, 2, 3])]);
        let message = Enqueue { origin: Origin::Newcomer, ..with_receipt(1, 2, "m") };
        enqueue(&mut bench, large(message, 5_000, 100_000));
        if retains {
            retain(&mut bench, 1, &[(NORMAL, 1)]);
            assert_eq!(bench.machine.take_released(), [], "the blob is still needed");
            assert!(bench.machine.newcomers_bytes() > 100_000);
        }
        bench.reload();
        acknowledge(&mut bench, (NORMAL, 1));
        assert_eq!(bench.machine.take_released().len(), 1);
        bench.reload();
        bench.rows.scan(b"", &[0xff; 20], usize::MAX).unwrap()
    });
    assert_eq!(direct, retained);
}

#[test]
fn retained_message_does_not_count_against_its_sender() {
    let mut bench = Bench::new(Limits { mailbox_messages_max: 10, ..Limits::default() });
    send(&mut bench, "1");
    send(&mut bench, "2");
    let third = Enqueue { origin: Origin::Settled, ..message(1, "a", "3", "x") };
    assert_eq!(bench.one(Command::Enqueue(third.clone())), Outcome::MailboxFull);
    retain(&mut bench, 1, &[(NORMAL, 1), (NORMAL, 2)]);
    let usage = bench.machine.stored_by(&bench.rows, &[sender_hash("a")]).unwrap();
    assert_eq!((usage[0].messages, usage[0].bytes), (0, 0));
    enqueue(&mut bench, third);
    assert_eq!(received(&bench, 1), ["1", "2", "3"]);
}

#[test]
fn retention_ends_in_shard_time_and_counts_as_an_acknowledgement() {
    let mut bench = Bench::new(Limits::default());
    enqueue(&mut bench, with_receipt(1, 2, "m"));
    enqueue(&mut bench, Enqueue { ttl_ms: 700, ..message(1, "a", "short-lived", "x") });
    bench.at(500);
    retain(&mut bench, 1, &[(NORMAL, 1), (NORMAL, 2)]);
    let expire_at = |bench: &mut Bench, time_ms| {
        bench.apply(time_ms, vec![Command::Expire { limit: 9 }]);
        received(bench, 1)
    };
    assert_eq!(expire_at(&mut bench, 700), ["m"], "retention does not extend the time to live");
    assert_eq!(expire_at(&mut bench, 499 + RETENTION_MS), ["m"]);
    assert_eq!(received(&bench, 2), [""; 0]);
    assert_eq!(expire_at(&mut bench, 500 + RETENTION_MS), [""; 0]);
    assert_eq!(pushed(&bench), (vec![], 0), "nothing is reported as skipped");
    let receipts = queries::mailbox_pending(&bench.current(), &mailbox(2), None, 9, 999, 0);
    assert_eq!(receipts.unwrap()[0].content, "acknowledged");
}

#[test]
fn full_mailbox_evicts_retained_messages_and_never_pending_ones() {
    let mut bench = limited(4, 1 << 20);
    ["pending", "old", "new"].into_iter().for_each(|id| send(&mut bench, id));
    enqueue(&mut bench, Enqueue { priority: Priority::Low, ..message(1, "a", "low", "x") });
    retain(&mut bench, 1, &[(NORMAL, 2), (NORMAL, 3), (Priority::Low, 1)]);
    send(&mut bench, "1");
    assert_eq!(received(&bench, 1), ["pending", "old", "new", "1"]);
    send(&mut bench, "2");
    assert_eq!(received(&bench, 1), ["pending", "new", "1", "2"]);
    send(&mut bench, "3");
    assert_eq!(bench.one(Command::Enqueue(message(1, "a", "4", "x"))), Outcome::MailboxFull);
    assert_eq!(received(&bench, 1), ["pending", "1", "2", "3"]);
}

#[test]
fn only_an_accepted_message_evicts_and_only_as_many_bytes_as_it_needs() {
    let mut bench = limited(99, 3_500);
    for id in ["1", "2", "3"] {
        enqueue(&mut bench, message(1, "a", id, &"x".repeat(1_000)));
    }
    retain(&mut bench, 1, &[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)]);
    let too_large = message(1, "a", "too large", &"x".repeat(4_000));
    assert_eq!(bench.one(Command::Enqueue(too_large)), Outcome::MailboxFull);
    assert_eq!(received(&bench, 1), ["1", "2", "3"]);
    enqueue(&mut bench, message(1, "a", "4", &"x".repeat(2_000)));
    assert_eq!(received(&bench, 1), ["3", "4"]);
}

#[test]
fn chain_of_evictions_and_receipts_does_not_overflow_the_stack() {
    const MESSAGES: u32 = 3_000;
    let mut bench = limited(MESSAGES, 1 << 30);
    let items: Vec<_> = (1..=u64::from(MESSAGES)).map(|seq| (NORMAL, seq)).collect();
    for (to, reply_to) in [(1, 2), (2, 1)] {
        (0..MESSAGES)
            .for_each(|id| enqueue(&mut bench, with_receipt(to, reply_to, &id.to_string())));
        retain(&mut bench, to, &items);
    }
    send(&mut bench, "one too many");
    assert_eq!(received(&bench, 2)[0], "receipt-0");
}

#[test]
fn paging_returns_pending_and_retained_messages_once_and_in_order() {
    let mut bench = Bench::new(Limits::default());
    let places: Vec<_> = Priority::ALL
        .into_iter()
        .flat_map(|priority| (1..=12).map(move |seq| (priority, seq)))
        .collect();
    for (number, &(priority, _)) in places.iter().enumerate() {
        let content = "x".repeat(1 + number * 397 % 900);
        enqueue(&mut bench, Enqueue { priority, ..message(1, "a", &number.to_string(), &content) });
    }
    let retained: Vec<_> = places.iter().copied().filter(|(_, seq)| seq % 5 < 2).collect();
    retain(&mut bench, 1, &retained);
    for (limit, bytes_max) in [(1, usize::MAX), (7, usize::MAX), (99, 1), (99, 1_500)] {
        let mut seen = Vec::new();
        for _ in 0..places.len() {
            let (rows, after) = (bench.current(), seen.last().copied());
            let page = queries::mailbox_pending(&rows, &mailbox(1), after, limit, bytes_max, 0);
            seen.extend(page.unwrap().iter().map(|message| message.place()));
        }
        assert_eq!(seen, places, "{limit} messages, {bytes_max} bytes");
    }
}
