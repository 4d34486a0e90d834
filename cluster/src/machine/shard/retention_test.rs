use std::collections::BTreeSet;

use bytes::Bytes;

use super::*;
use crate::machine::{
    Command, Enqueue, MessageOrigin, ReceiptCommand, SenderShares, ShardConfig, queries,
    sender_hash,
    test_support::{TestShard, mailbox, message, with_blob},
};

const NORMAL: Priority = Priority::Normal;
const RETENTION_MS: u64 = 1_000;

fn shard_with_quota(messages: u32, bytes: u64) -> TestShard {
    TestShard::new(ShardConfig {
        max_mailbox_messages: messages,
        max_mailbox_bytes: bytes,
        shares: SenderShares::UNLIMITED,
        ..ShardConfig::default()
    })
}

fn enqueue(shard: &mut TestShard, message: Enqueue) {
    let outcome = shard.apply_one(Command::Enqueue(message));
    assert!(matches!(outcome, Outcome::Enqueued { duplicate: false, .. }), "{outcome:?}");
}

fn send(shard: &mut TestShard, id: &str) {
    enqueue(shard, Enqueue { origin: MessageOrigin::EstablishedDevice, ..message(1, "a", id, id) });
}

fn retain(shard: &mut TestShard, to: u8, items: &[(Priority, u64)]) -> Outcome {
    let (mailbox, items) = (mailbox(to), items.to_vec());
    shard.apply_one(Command::Retain { mailbox, items, retention_ms: RETENTION_MS })
}

fn acknowledge(shard: &mut TestShard, position: (Priority, u64)) -> Outcome {
    shard.apply_one(Command::Acknowledge { mailbox: mailbox(1), items: vec![position] })
}

/// Returns the ids that a REST read returns.
fn received(shard: &TestShard, to: u8) -> Vec<String> {
    let (rows, now_ms) = (shard.merged_rows(), shard.machine.time_ms());
    let all = queries::pending_messages(&rows, &mailbox(to), None, 99, usize::MAX, now_ms).unwrap();
    all.iter().map(|message| message.message_id.as_str().to_owned()).collect()
}

/// Returns the sequence numbers that a new subscription gets, and the number of skipped ranges.
fn pushed(shard: &TestShard) -> (Vec<u64>, usize) {
    let read =
        queries::read_queue(&shard.merged_rows(), &mailbox(1), NORMAL, 1, 99, 1 << 20).unwrap();
    (read.items.iter().map(|message| message.seq).collect(), read.gaps.len())
}

/// Returns a message that asks for a receipt, which is delivered to mailbox `reply_to`.
fn with_receipt(to: u8, reply_to: u8, id: &str) -> Enqueue {
    let receipt_message = message(reply_to, "b", &format!("receipt-{id}"), "acknowledged");
    let receipt_message = Enqueue { origin: MessageOrigin::Receipt, ..receipt_message };
    let receipt = ReceiptCommand {
        shard: None,
        message: receipt_message,
        expired_content: Bytes::from_static(b"expired"),
    };
    Enqueue {
        origin: MessageOrigin::EstablishedDevice,
        receipt: Some(receipt.into()),
        ..message(to, "a", id, "x")
    }
}

#[test]
fn retained_message_is_fetchable_but_not_pushed() {
    let mut shard = TestShard::new(ShardConfig::default());
    send(&mut shard, "flushed");
    send(&mut shard, "pending");
    shard.reload();
    send(&mut shard, "unflushed");
    let items = [(NORMAL, 1), (NORMAL, 3), (NORMAL, 9)];
    assert_eq!(retain(&mut shard, 1, &items), Outcome::Acknowledged { count: 2 });
    assert_eq!(retain(&mut shard, 1, &items), Outcome::Acknowledged { count: 0 });
    for _ in 0..2 {
        assert_eq!(received(&shard, 1), ["flushed", "pending", "unflushed"]);
        assert_eq!(pushed(&shard), (vec![2], 0));
        shard.reload();
    }
    let fingerprint = message(1, "a", "unflushed", "").fingerprint;
    let found = queries::find_by_id(&shard.merged_rows(), &mailbox(1), fingerprint).unwrap();
    assert_eq!((found[0].seq, found[0].is_retained), (3, true));
    assert_eq!(acknowledge(&mut shard, (NORMAL, 3)), Outcome::Acknowledged { count: 1 });
    assert_eq!(received(&shard, 1), ["flushed", "pending"]);
}

#[test]
fn ack_of_retained_message_leaves_same_rows_as_direct_ack() {
    let [direct, retained] = [false, true].map(|retains| {
        let mut shard = TestShard::new(ShardConfig::default());
        shard.machine.set_voters(vec![BTreeSet::from([1, 2, 3])]);
        let message = Enqueue { origin: MessageOrigin::NewDevice, ..with_receipt(1, 2, "m") };
        enqueue(&mut shard, with_blob(message, 5_000, 100_000));
        if retains {
            retain(&mut shard, 1, &[(NORMAL, 1)]);
            assert_eq!(shard.machine.take_released_blobs(), [], "the blob is still needed");
            assert!(shard.machine.new_device_bytes() > 100_000);
        }
        shard.reload();
        acknowledge(&mut shard, (NORMAL, 1));
        assert_eq!(shard.machine.take_released_blobs().len(), 1);
        shard.reload();
        shard.rows.scan(b"", &[0xff; 20], usize::MAX).unwrap()
    });
    assert_eq!(direct, retained);
}

#[test]
fn retained_message_does_not_count_against_sender() {
    let mut shard =
        TestShard::new(ShardConfig { max_mailbox_messages: 10, ..ShardConfig::default() });
    send(&mut shard, "1");
    send(&mut shard, "2");
    let third = Enqueue { origin: MessageOrigin::EstablishedDevice, ..message(1, "a", "3", "x") };
    assert_eq!(shard.apply_one(Command::Enqueue(third.clone())), Outcome::MailboxFull);
    retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2)]);
    let usage = shard.machine.usage_by_sender(&shard.rows, &[sender_hash("a")]).unwrap();
    assert_eq!((usage[0].messages, usage[0].bytes), (0, 0));
    enqueue(&mut shard, third);
    assert_eq!(received(&shard, 1), ["1", "2", "3"]);
}

#[test]
fn retention_expires_in_shard_time_and_counts_as_ack() {
    let mut shard = TestShard::new(ShardConfig::default());
    enqueue(&mut shard, with_receipt(1, 2, "m"));
    enqueue(&mut shard, Enqueue { ttl_ms: 700, ..message(1, "a", "short-lived", "x") });
    shard.advance_to(500);
    retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2)]);
    let expire_at = |shard: &mut TestShard, time_ms| {
        shard.apply(time_ms, vec![Command::Expire { limit: 9 }]);
        received(shard, 1)
    };
    assert_eq!(expire_at(&mut shard, 700), ["m"], "retention does not extend the time to live");
    assert_eq!(expire_at(&mut shard, 499 + RETENTION_MS), ["m"]);
    assert_eq!(received(&shard, 2), [""; 0]);
    assert_eq!(expire_at(&mut shard, 500 + RETENTION_MS), [""; 0]);
    assert_eq!(pushed(&shard), (vec![], 0), "nothing is reported as skipped");
    let receipts = queries::pending_messages(&shard.merged_rows(), &mailbox(2), None, 9, 999, 0);
    assert_eq!(receipts.unwrap()[0].content, "acknowledged");
}

#[test]
fn full_mailbox_evicts_retained_messages_and_never_pending_ones() {
    let mut shard = shard_with_quota(4, 1 << 20);
    ["pending", "old", "new"].into_iter().for_each(|id| send(&mut shard, id));
    enqueue(&mut shard, Enqueue { priority: Priority::Low, ..message(1, "a", "low", "x") });
    retain(&mut shard, 1, &[(NORMAL, 2), (NORMAL, 3), (Priority::Low, 1)]);
    send(&mut shard, "1");
    assert_eq!(received(&shard, 1), ["pending", "old", "new", "1"]);
    send(&mut shard, "2");
    assert_eq!(received(&shard, 1), ["pending", "new", "1", "2"]);
    send(&mut shard, "3");
    assert_eq!(shard.apply_one(Command::Enqueue(message(1, "a", "4", "x"))), Outcome::MailboxFull);
    assert_eq!(received(&shard, 1), ["pending", "1", "2", "3"]);
}

#[test]
fn only_accepted_message_evicts_and_only_needed_bytes() {
    let mut shard = shard_with_quota(99, 3_500);
    for id in ["1", "2", "3"] {
        enqueue(&mut shard, message(1, "a", id, &"x".repeat(1_000)));
    }
    retain(&mut shard, 1, &[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)]);
    let too_large = message(1, "a", "too large", &"x".repeat(4_000));
    assert_eq!(shard.apply_one(Command::Enqueue(too_large)), Outcome::MailboxFull);
    assert_eq!(received(&shard, 1), ["1", "2", "3"]);
    enqueue(&mut shard, message(1, "a", "4", &"x".repeat(2_000)));
    assert_eq!(received(&shard, 1), ["3", "4"]);
}

#[test]
fn eviction_and_receipt_chain_does_not_overflow_stack() {
    const MESSAGES: u32 = 3_000;
    let mut shard = shard_with_quota(MESSAGES, 1 << 30);
    let items: Vec<_> = (1..=u64::from(MESSAGES)).map(|seq| (NORMAL, seq)).collect();
    for (to, reply_to) in [(1, 2), (2, 1)] {
        (0..MESSAGES)
            .for_each(|id| enqueue(&mut shard, with_receipt(to, reply_to, &id.to_string())));
        retain(&mut shard, to, &items);
    }
    send(&mut shard, "one too many");
    assert_eq!(received(&shard, 2)[0], "receipt-0");
}

#[test]
fn paging_returns_pending_and_retained_messages_once_and_in_order() {
    let mut shard = TestShard::new(ShardConfig::default());
    let positions: Vec<_> = Priority::ALL
        .into_iter()
        .flat_map(|priority| (1..=12).map(move |seq| (priority, seq)))
        .collect();
    for (number, &(priority, _)) in positions.iter().enumerate() {
        let content = "x".repeat(1 + number * 397 % 900);
        enqueue(&mut shard, Enqueue { priority, ..message(1, "a", &number.to_string(), &content) });
    }
    let retained: Vec<_> = positions.iter().copied().filter(|(_, seq)| seq % 5 < 2).collect();
    retain(&mut shard, 1, &retained);
    for (limit, max_bytes) in [(1, usize::MAX), (7, usize::MAX), (99, 1), (99, 1_500)] {
        let mut seen = Vec::new();
        for _ in 0..positions.len() {
            let (rows, after) = (shard.merged_rows(), seen.last().copied());
            let page = queries::pending_messages(&rows, &mailbox(1), after, limit, max_bytes, 0);
            seen.extend(page.unwrap().iter().map(|message| message.position()));
        }
        assert_eq!(seen, positions, "{limit} messages, {max_bytes} bytes");
    }
}
