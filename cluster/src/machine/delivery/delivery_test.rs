use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::{
    machine::{Gap, QueueCounts},
    model::{DeviceId, MessageId},
};

const NORMAL: Priority = Priority::Normal;
const LARGE_WINDOW: DeliveryWindow = DeliveryWindow { messages: 100, bytes: 1_000_000 };
const NEVER: u64 = u64::MAX;

fn id(number: u64) -> SubscriptionId {
    SubscriptionId { node: 1, number }
}

fn item(priority: Priority, seq: u64) -> Arc<Message> {
    Arc::new(Message {
        seq,
        priority,
        sender: DeviceId::new("sender").unwrap(),
        message_id: MessageId::new(&format!("{}-{seq}", priority.name())).unwrap(),
        accepted_ms: 10,
        expires_ms: NEVER,
        content: Bytes::from_static(&[0; 100]),
        blob: None,
    })
}

fn counts_with_next_seq(next_seq: u64) -> MailboxCounts {
    let mut counts = MailboxCounts::default();
    counts.queues[1] = QueueCounts { next_seq, count: next_seq as u32 - 1, gaps: 0 };
    counts
}

fn subscribe(number: u64, window: DeliveryWindow) -> DeliveryInput {
    let resume = SubscriptionResume::default();
    DeliveryInput::Subscribe { id: id(number), connected_ms: number, window, resume }
}

fn removed(items: &[(Priority, u64)], reason: RemovalReason) -> DeliveryInput {
    DeliveryInput::Removed { items: items.to_vec(), reason }
}

fn push(number: u64, seqs: &[(Priority, u64)]) -> DeliveryOutput {
    let messages = seqs.iter().map(|&(priority, seq)| item(priority, seq)).collect();
    DeliveryOutput::Push { id: id(number), messages }
}

/// The ticket of the only output, a read of the normal lane from `from`.
fn expect_read(outputs: &[DeliveryOutput], from: u64) -> u64 {
    match outputs {
        [DeliveryOutput::Read { read_id, priority: Priority::Normal, from: read_from, .. }] => {
            assert_eq!(*read_from, from);
            *read_id
        }
        other => panic!("not one read: {other:?}"),
    }
}

fn read_completed(
    read_id: u64,
    from: u64,
    end: u64,
    items: Vec<Arc<Message>>,
    gaps: Vec<Gap>,
) -> DeliveryInput {
    DeliveryInput::ReadCompleted {
        read_id,
        priority: NORMAL,
        page: QueuePage { from, end, items, gaps },
    }
}

fn empty_state() -> DeliveryState {
    DeliveryState::new(DeliveryLimits::default(), &MailboxCounts::default(), 0)
}

#[test]
fn new_messages_are_pushed_without_read() {
    let mut delivery = empty_state();
    assert_eq!(delivery.handle(subscribe(1, LARGE_WINDOW), 0), []);
    let outputs = delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 1)), 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 1)])]);
    assert_eq!(delivery.outstanding(id(1)), Some((1, 1)));
    delivery.handle(DeliveryInput::Written { id: id(1), items: vec![(NORMAL, 1)] }, 0);
    assert_eq!(delivery.outstanding(id(1)), Some((1, 0)));
    let outputs = delivery.handle(DeliveryInput::Acked { id: id(1), items: vec![(NORMAL, 1)] }, 0);
    assert_eq!(outputs, [DeliveryOutput::Acknowledge { id: id(1), items: vec![(NORMAL, 1)] }]);
    delivery.handle(removed(&[(NORMAL, 1)], RemovalReason::Acknowledged), 0);
    assert_eq!(delivery.outstanding(id(1)), Some((0, 0)));
}

#[test]
fn backlog_is_pushed_before_new_messages() {
    let mut delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(3), 0);
    let read_id = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 0), 1);
    // What arrives while the read is under way waits for it.
    assert_eq!(delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 3)), 0), []);
    let outputs = delivery.handle(
        read_completed(
            read_id,
            1,
            4,
            vec![item(NORMAL, 1), item(NORMAL, 2), item(NORMAL, 3)],
            vec![],
        ),
        0,
    );
    assert_eq!(outputs, [push(1, &[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)])]);
}

#[test]
fn higher_priority_is_pushed_first() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, DeliveryWindow { messages: 1, bytes: 1_000 }), 0);
    for (priority, seq) in [(NORMAL, 1), (Priority::Low, 1), (NORMAL, 2), (Priority::Urgent, 1)] {
        delivery.handle(DeliveryInput::Enqueued(item(priority, seq)), 0);
    }
    let mut order = Vec::new();
    let mut last = (NORMAL, 1);
    for _ in 0..3 {
        let outputs = delivery.handle(DeliveryInput::Written { id: id(1), items: vec![last] }, 0);
        let [DeliveryOutput::Push { messages, .. }] = outputs.as_slice() else {
            panic!("{outputs:?}")
        };
        last = (messages[0].priority, messages[0].seq);
        order.push(last);
    }
    assert_eq!(order, [(Priority::Urgent, 1), (NORMAL, 2), (Priority::Low, 1)]);
}

#[test]
fn window_limits_bytes_in_flight() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, DeliveryWindow { messages: 9, bytes: 250 }), 0);
    for seq in 1..=3 {
        delivery.handle(DeliveryInput::Enqueued(item(NORMAL, seq)), 0);
    }
    assert_eq!(delivery.outstanding(id(1)), Some((2, 2)));
    let outputs =
        delivery.handle(DeliveryInput::Written { id: id(1), items: vec![(NORMAL, 1)] }, 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 3)])]);
    // Written twice or never pushed: nothing is freed twice.
    let items = vec![(NORMAL, 1), (NORMAL, 9)];
    delivery.handle(DeliveryInput::Written { id: id(1), items }, 0);
    assert_eq!(delivery.outstanding(id(1)), Some((3, 2)));
}

#[test]
fn message_larger_than_window_is_pushed_alone() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, DeliveryWindow { messages: 9, bytes: 10 }), 0);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 1)), 0);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 2)), 0);
    assert_eq!(delivery.outstanding(id(1)), Some((1, 1)));
}

#[test]
fn push_stops_at_unacknowledged_limit() {
    let limits = DeliveryLimits { max_unacknowledged: 2, ..DeliveryLimits::default() };
    let mut delivery = DeliveryState::new(limits, &MailboxCounts::default(), 0);
    delivery.handle(subscribe(1, LARGE_WINDOW), 0);
    for seq in 1..=3 {
        delivery.handle(DeliveryInput::Enqueued(item(NORMAL, seq)), 0);
        delivery.handle(DeliveryInput::Written { id: id(1), items: vec![(NORMAL, seq)] }, 0);
    }
    assert_eq!(delivery.outstanding(id(1)), Some((2, 0)));
    let outputs = delivery.handle(removed(&[(NORMAL, 1)], RemovalReason::Acknowledged), 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 3)])]);
}

#[test]
fn newest_subscription_is_active_until_it_unsubscribes() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, LARGE_WINDOW), 0);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 1)), 0);
    let read_id = expect_read(&delivery.handle(subscribe(2, LARGE_WINDOW), 0), 1);
    assert_eq!(delivery.active(), Some(id(2)));
    let outputs = delivery.handle(read_completed(read_id, 1, 2, vec![item(NORMAL, 1)], vec![]), 0);
    assert_eq!(outputs, [push(2, &[(NORMAL, 1)])]);
    assert_eq!(
        delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 2)), 0),
        [push(2, &[(NORMAL, 2)])]
    );
    // An older one that comes late does not take over.
    let resume = SubscriptionResume::default();
    let older =
        DeliveryInput::Subscribe { id: id(9), connected_ms: 0, window: LARGE_WINDOW, resume };
    delivery.handle(older, 0);
    assert_eq!(delivery.active(), Some(id(2)));
    // The first goes on behind what it has.
    let read_id = expect_read(&delivery.handle(DeliveryInput::Unsubscribe(id(2)), 0), 2);
    let outputs = delivery.handle(read_completed(read_id, 2, 3, vec![item(NORMAL, 2)], vec![]), 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 2)])]);
}

#[test]
fn stale_read_response_is_ignored() {
    let mut delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(2), 0);
    let old = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 0), 1);
    let new = expect_read(&delivery.handle(subscribe(2, LARGE_WINDOW), 0), 1);
    assert_eq!(delivery.handle(read_completed(old, 1, 2, vec![item(NORMAL, 1)], vec![]), 0), []);
    let outputs = delivery.handle(read_completed(new, 1, 2, vec![item(NORMAL, 1)], vec![]), 0);
    assert_eq!(outputs, [push(2, &[(NORMAL, 1)])]);
}

#[test]
fn message_removed_during_read_is_not_pushed() {
    let mut delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(4), 0);
    let read_id = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 0), 1);
    delivery.handle(removed(&[(NORMAL, 1)], RemovalReason::Acknowledged), 0);
    delivery.handle(removed(&[(NORMAL, 2)], RemovalReason::Expired), 0);
    let items = vec![item(NORMAL, 1), item(NORMAL, 2), item(NORMAL, 3)];
    let outputs = delivery.handle(read_completed(read_id, 1, 4, items, vec![]), 0);
    let reason = RemovalReason::Expired;
    let skipped = DeliveryOutput::Skipped { id: id(1), priority: NORMAL, from: 2, to: 2, reason };
    assert_eq!(outputs, [skipped, push(1, &[(NORMAL, 3)])]);
}

#[test]
fn too_many_removals_during_read_restart_it() {
    let mut delivery =
        DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(2_002), 0);
    let read_id = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 0), 1);
    let items: Vec<_> = (1..=2_000).map(|seq| (NORMAL, seq)).collect();
    let retry_id =
        expect_read(&delivery.handle(removed(&items, RemovalReason::Acknowledged), 0), 1);
    assert_ne!(read_id, retry_id);
    assert_eq!(
        delivery.handle(read_completed(read_id, 1, 2_002, vec![item(NORMAL, 1)], vec![]), 0),
        []
    );
    let outputs =
        delivery.handle(read_completed(retry_id, 1, 2_002, vec![item(NORMAL, 2_001)], vec![]), 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 2_001)])]);
}

#[test]
fn gaps_are_reported_in_sequence_order() {
    let mut delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(7), 0);
    let read_id = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 0), 1);
    let gaps = vec![
        Gap { from: 1, to: 2, reason: RemovalReason::Expired },
        Gap { from: 4, to: 4, reason: RemovalReason::Cancelled },
        Gap { from: 6, to: 6, reason: RemovalReason::Expired },
    ];
    let items = vec![item(NORMAL, 3), item(NORMAL, 5)];
    let outputs = delivery.handle(read_completed(read_id, 1, 7, items, gaps), 0);
    let skipped = |from, to, reason| DeliveryOutput::Skipped {
        id: id(1),
        priority: NORMAL,
        from,
        to,
        reason,
    };
    let expected = [
        skipped(1, 2, RemovalReason::Expired),
        push(1, &[(NORMAL, 3)]),
        skipped(4, 4, RemovalReason::Cancelled),
        push(1, &[(NORMAL, 5)]),
        skipped(6, 6, RemovalReason::Expired),
    ];
    assert_eq!(outputs, expected);
}

#[test]
fn expired_buffered_messages_merge_into_one_gap() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, DeliveryWindow { messages: 1, bytes: 1_000 }), 0);
    for seq in 1..=5 {
        delivery.handle(DeliveryInput::Enqueued(item(NORMAL, seq)), 0);
    }
    for seq in [2, 4, 3] {
        delivery.handle(removed(&[(NORMAL, seq)], RemovalReason::Expired), 0);
    }
    let outputs = delivery.handle(removed(&[(NORMAL, 1)], RemovalReason::Acknowledged), 0);
    let reason = RemovalReason::Expired;
    let skipped = DeliveryOutput::Skipped { id: id(1), priority: NORMAL, from: 2, to: 4, reason };
    assert_eq!(outputs, [skipped, push(1, &[(NORMAL, 5)])]);
}

#[test]
fn message_past_ttl_is_not_pushed() {
    let mut delivery = empty_state();
    let mut expired = item(NORMAL, 1);
    Arc::make_mut(&mut expired).expires_ms = 50;
    delivery.handle(DeliveryInput::Enqueued(expired), 0);
    let read_id = expect_read(&delivery.handle(subscribe(1, LARGE_WINDOW), 60), 1);
    let mut expired = item(NORMAL, 1);
    Arc::make_mut(&mut expired).expires_ms = 50;
    assert_eq!(delivery.handle(read_completed(read_id, 1, 2, vec![expired], vec![]), 60), []);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 2)), 60);
    let outputs = delivery.handle(removed(&[(NORMAL, 1)], RemovalReason::Expired), 60);
    let reason = RemovalReason::Expired;
    let skipped = DeliveryOutput::Skipped { id: id(1), priority: NORMAL, from: 1, to: 1, reason };
    assert_eq!(outputs, [skipped, push(1, &[(NORMAL, 2)])]);
}

#[test]
fn resumed_subscription_receives_no_duplicates() {
    let mut delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(6), 0);
    let resume = SubscriptionResume {
        in_flight: vec![(NORMAL, 3, 100)],
        delivered: vec![(NORMAL, 2), (NORMAL, 1)],
        unconfirmed: vec![(NORMAL, 4)],
    };
    let window = DeliveryWindow { messages: 2, bytes: 1_000 };
    let input = DeliveryInput::Subscribe { id: id(1), connected_ms: 1, window, resume };
    let outputs = delivery.handle(input, 0);
    let acknowledge = DeliveryOutput::Acknowledge { id: id(1), items: vec![(NORMAL, 4)] };
    assert_eq!(outputs[0], acknowledge);
    assert_eq!(delivery.outstanding(id(1)), Some((4, 1)));
    let read_id = expect_read(&outputs[1..], 1);
    // 1 is gone: its acknowledgement had been committed.
    let items = (2..6).map(|seq| item(NORMAL, seq)).collect();
    let outputs = delivery.handle(read_completed(read_id, 1, 6, items, vec![]), 0);
    assert_eq!(outputs, [push(1, &[(NORMAL, 5)])]);
    assert_eq!(delivery.outstanding(id(1)), Some((4, 2)));
}

#[test]
fn ack_of_unoffered_message_is_ignored() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, LARGE_WINDOW), 0);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 1)), 0);
    let acked = |seq| DeliveryInput::Acked { id: id(1), items: vec![(NORMAL, seq)] };
    assert_eq!(delivery.handle(acked(2), 0), []);
    // Repeated until confirmed.
    for _ in 0..2 {
        let outputs = delivery.handle(acked(1), 0);
        assert_eq!(outputs, [DeliveryOutput::Acknowledge { id: id(1), items: vec![(NORMAL, 1)] }]);
    }
    assert_eq!(
        delivery.handle(DeliveryInput::Acked { id: id(7), items: vec![(NORMAL, 1)] }, 0),
        []
    );
}

#[test]
fn subscription_over_limit_evicts_oldest() {
    let limits = DeliveryLimits { max_subscriptions: 2, ..DeliveryLimits::default() };
    let mut delivery = DeliveryState::new(limits, &MailboxCounts::default(), 0);
    delivery.handle(subscribe(1, LARGE_WINDOW), 0);
    delivery.handle(subscribe(2, LARGE_WINDOW), 0);
    assert_eq!(delivery.handle(subscribe(3, LARGE_WINDOW), 0), [DeliveryOutput::Evicted(id(1))]);
    assert_eq!(delivery.active(), Some(id(3)));
}

fn by_id(name: &str) -> AckItem {
    AckItem::Id(MessageId::new(name).unwrap())
}

#[test]
fn rest_ack_resolves_only_offered_messages() {
    let mut delivery = empty_state();
    let offered = [item(NORMAL, 1), item(NORMAL, 2), item(Priority::Low, 1)];
    delivery.record_offers(&offered);
    let items = [by_id("normal-2"), by_id("normal-4"), AckItem::Seq(Priority::Low, 1)];
    let (positions, unknown) = delivery.resolve_acks(&items);
    assert_eq!(positions, [(NORMAL, 2), (Priority::Low, 1)]);
    assert_eq!(unknown, [by_id("normal-4")]);
    assert!(!delivery.is_idle());
    for message in offered {
        delivery.handle(removed(&[message.position()], RemovalReason::Acknowledged), 0);
    }
    assert!(delivery.is_idle());
    assert_eq!(delivery.resolve_acks(&[by_id("normal-2")]).0, []);
}

#[test]
fn rest_ack_resolves_pushed_message() {
    let mut delivery = empty_state();
    delivery.handle(subscribe(1, LARGE_WINDOW), 0);
    delivery.handle(DeliveryInput::Enqueued(item(NORMAL, 1)), 0);
    delivery.handle(DeliveryInput::Unsubscribe(id(1)), 0);
    assert_eq!(delivery.resolve_acks(&[by_id("normal-1")]).0, [(NORMAL, 1)]);
}

#[test]
fn messages_with_same_id_are_acknowledged_oldest_first() {
    let mut delivery = empty_state();
    let mut copy = item(NORMAL, 2);
    Arc::make_mut(&mut copy).message_id = item(NORMAL, 1).message_id.clone();
    delivery.record_offers(&[item(NORMAL, 1), copy.clone()]);
    for seq in [1, 2] {
        // It is offered as long as it waits.
        delivery.record_offers(std::slice::from_ref(&copy));
        assert_eq!(delivery.resolve_acks(&[by_id("normal-1")]).0, [(NORMAL, seq)]);
        delivery.handle(removed(&[(NORMAL, seq)], RemovalReason::Acknowledged), 0);
    }
}

#[test]
fn untracked_ack_resolves_only_messages_from_earlier_terms() {
    let delivery = DeliveryState::new(DeliveryLimits::default(), &counts_with_next_seq(9), 1_000);
    let summary = |accepted_ms| MessageSummary {
        priority: NORMAL,
        seq: 1,
        sender: DeviceId::new("s").unwrap(),
        message_id: MessageId::new("x").unwrap(),
        accepted_ms,
        is_retained: false,
    };
    assert_eq!(delivery.resolve_untracked_ack(&summary(999)), Some((NORMAL, 1)));
    assert_eq!(delivery.resolve_untracked_ack(&summary(1_000)), None);
}
