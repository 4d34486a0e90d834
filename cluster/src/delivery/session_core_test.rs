//! Tests of what a node knows of a connection.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_contracts::DeliveryWindow;

use super::*;
use crate::{
    Fence,
    machine::RemovalReason,
    model::{DeviceId, MailboxKey, Message, Priority, ShardId},
};

const NORMAL: Priority = Priority::Normal;

fn message(seq: u64) -> Arc<Message> {
    Arc::new(Message {
        seq,
        priority: NORMAL,
        sender: DeviceId::new("sender").unwrap(),
        message_id: MessageId::new(&format!("m{seq}")).unwrap(),
        accepted_ms: 1,
        expires_ms: 2,
        content: Bytes::from_static(b"sealed"),
        blob: None,
    })
}

fn entry() -> SubscribeEntry {
    SubscribeEntry {
        session_id: 1,
        generation: 0,
        mailbox: MailboxKey([0; 16]),
        key_id: 1,
        connected_ms: 1,
        window: DeliveryWindow { messages: 10, bytes: 1000 },
        in_flight: Vec::new(),
        delivered: Vec::new(),
        unconfirmed: Vec::new(),
    }
}

fn subscribed_state() -> SessionState {
    let mut state = SessionState::default();
    let mut entry = entry();
    state.subscribe(&mut entry);
    assert!(!state.on_subscribed(entry.generation), "a new connection has nothing to tell");
    state
}

fn delivery(
    state: &SessionState,
    term: u64,
    delivery_no: u64,
    payload: DeliveryPayload,
) -> Deliver {
    let fence = Fence { shard: ShardId(0), term };
    Deliver { session_id: 1, generation: state.generation(), delivery_no, fence, payload }
}

/// Delivers messages in term 1; answers which were pushed.
fn deliver(state: &mut SessionState, delivery_no: u64, seqs: &[u64]) -> (DeliveryOrder, Vec<u64>) {
    let messages = DeliveryPayload::Messages(seqs.iter().map(|seq| message(*seq)).collect());
    let (order, push) = state.on_delivery(delivery(state, 1, delivery_no, messages));
    let pushed = match push {
        Some(Push::Messages(messages)) => messages.iter().map(|message| message.seq).collect(),
        None => Vec::new(),
        Some(other) => panic!("{other:?} is not messages"),
    };
    (order, pushed)
}

fn skip(state: &mut SessionState, delivery_no: u64, from: u64, to: u64) -> Option<(u64, u64)> {
    let skipped =
        DeliveryPayload::Skipped { priority: NORMAL, from, to, reason: RemovalReason::Expired };
    let (order, push) = state.on_delivery(delivery(state, 1, delivery_no, skipped));
    assert_eq!(order, DeliveryOrder::InOrder);
    push.map(|push| match push {
        Push::Skipped { from, to, reason: "expired", .. } => (from, to),
        other => panic!("{other:?} is not a range"),
    })
}

#[test]
fn deliveries_are_accepted_in_order_and_gaps_detected() {
    let mut state = subscribed_state();
    assert_eq!(deliver(&mut state, 1, &[1, 2]), (DeliveryOrder::InOrder, vec![1, 2]));
    assert_eq!(deliver(&mut state, 1, &[1, 2]), (DeliveryOrder::Stale, vec![]));
    assert_eq!(deliver(&mut state, 3, &[4]), (DeliveryOrder::Gap, vec![]));
    assert_eq!(deliver(&mut state, 2, &[3]), (DeliveryOrder::InOrder, vec![3]));
    assert_eq!(state.received(), 2);
}

#[test]
fn delivery_from_older_term_or_generation_is_dropped() {
    let mut state = subscribed_state();
    let old = delivery(&state, 1, 1, DeliveryPayload::Messages(vec![message(1)]));
    state.subscribe(&mut entry());
    assert_eq!(state.on_delivery(old).0, DeliveryOrder::Stale, "an older subscription");
    let newer = delivery(&state, 3, 1, DeliveryPayload::Messages(vec![message(1)]));
    assert_eq!(state.on_delivery(newer).0, DeliveryOrder::InOrder);
    let older = delivery(&state, 2, 2, DeliveryPayload::Messages(vec![message(2)]));
    assert_eq!(state.on_delivery(older).0, DeliveryOrder::Stale, "an older term");
    let newest = delivery(&state, 4, 1, DeliveryPayload::Messages(vec![message(2)]));
    assert_eq!(state.on_delivery(newest).0, DeliveryOrder::InOrder, "a newer term counts from one");
}

#[test]
fn resubscribe_reports_tracked_messages_and_pushes_no_duplicates() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1, 2, 3, 4]);
    assert!(state.written(&[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)]));
    assert_eq!(state.acknowledge(&[AckItem::Seq(NORMAL, 1)]), (1, true));
    let mut resubscribe = entry();
    state.subscribe(&mut resubscribe);
    assert_eq!(resubscribe.in_flight, [(NORMAL, 4, 6)]);
    assert_eq!(resubscribe.delivered, [(NORMAL, 2), (NORMAL, 3)]);
    assert_eq!(resubscribe.unconfirmed, [(NORMAL, 1)]);
    assert_eq!(state.take_update(1), None, "nothing is told before it is taken");
    assert!(state.on_subscribed(resubscribe.generation));
    let update = state.take_update(1).unwrap();
    assert_eq!((update.written.len(), update.acked.as_slice()), (0, &[(NORMAL, 1)][..]));
    // A leader that forgot everything pushes everything.
    assert_eq!(deliver(&mut state, 1, &[1, 2, 3, 4, 5]), (DeliveryOrder::InOrder, vec![5]));
}

#[test]
fn ack_is_retried_until_confirmed() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1]);
    state.written(&[(NORMAL, 1)]);
    state.acknowledge(&[AckItem::Id(MessageId::new("m1").unwrap())]);
    let update = state.take_update(1).unwrap();
    assert_eq!(state.take_update(1), None);
    assert_eq!(state.on_update_result(update, UpdateResult::Unconfirmed), (false, true));
    let update = state.take_update(1).unwrap();
    assert_eq!(update.acked, [(NORMAL, 1)]);
    assert_eq!(state.on_update_result(update, UpdateResult::Confirmed), (false, false));
    assert_eq!(state.tracked_count(), 0);
    assert!(state.unconfirmed().is_empty());
}

#[test]
fn acked_message_is_not_reported_as_written() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1, 2, 3]);
    state.written(&[(NORMAL, 1), (NORMAL, 2), (NORMAL, 3)]);
    state.acknowledge(&[AckItem::Seq(NORMAL, 1), AckItem::Seq(NORMAL, 3)]);
    let update = state.take_update(1).unwrap();
    assert_eq!(update.written, [(NORMAL, 2)]);
    assert_eq!(update.acked, [(NORMAL, 1), (NORMAL, 3)]);
    assert_eq!(state.take_update(1), None);
}

#[test]
fn unknown_subscription_triggers_resubscribe() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1]);
    state.acknowledge(&[AckItem::Seq(NORMAL, 1)]);
    let update = state.take_update(1).unwrap();
    assert_eq!(state.on_update_result(update, UpdateResult::Unknown), (true, false));
    assert_eq!(state.unconfirmed(), [(NORMAL, 1)], "it is presented with the next one");
}

#[test]
fn result_for_older_generation_confirms_without_resubscribe() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1, 2]);
    state.acknowledge(&[AckItem::Seq(NORMAL, 1)]);
    let first = state.take_update(1).unwrap();
    state.acknowledge(&[AckItem::Seq(NORMAL, 2)]);
    let second = state.take_update(1).unwrap();
    state.subscribe(&mut entry());
    assert_eq!(state.on_update_result(first, UpdateResult::Confirmed), (false, false));
    assert_eq!(state.on_update_result(second, UpdateResult::Unknown), (false, false));
    assert_eq!(state.unconfirmed(), [(NORMAL, 2)]);
}

#[test]
fn only_pushed_messages_are_acked_and_only_once() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1]);
    let unknown = [AckItem::Seq(NORMAL, 2), AckItem::Id(MessageId::new("m2").unwrap())];
    assert_eq!(state.acknowledge(&unknown), (0, false));
    assert_eq!(state.acknowledge(&[AckItem::Seq(NORMAL, 1)]), (1, true));
    assert_eq!(state.acknowledge(&[AckItem::Id(MessageId::new("m1").unwrap())]).0, 0);
}

#[test]
fn skipped_range_is_pushed_once() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1]);
    assert_eq!(skip(&mut state, 2, 2, 5), Some((2, 5)));
    assert_eq!(skip(&mut state, 3, 4, 7), Some((6, 7)));
    state.subscribe(&mut entry());
    assert_eq!(skip(&mut state, 1, 2, 7), None);
    assert_eq!(skip(&mut state, 2, 8, 8), Some((8, 8)));
}

#[test]
fn tracked_messages_are_bounded_and_unconfirmed_acks_survive() {
    let mut state = subscribed_state();
    for seq in 1..=MAX_TRACKED_MESSAGES as u64 {
        deliver(&mut state, seq, &[seq]);
        state.written(&[(NORMAL, seq)]);
    }
    state.acknowledge(&[AckItem::Seq(NORMAL, 1)]);
    let next = MAX_TRACKED_MESSAGES as u64 + 1;
    assert_eq!(deliver(&mut state, next, &[next]).1, [next]);
    assert_eq!(state.tracked_count(), MAX_TRACKED_MESSAGES);
    assert_eq!(state.unconfirmed(), [(NORMAL, 1)]);
    assert_eq!(state.acknowledge(&[AckItem::Seq(NORMAL, 2)]).0, 0, "the oldest settled one went");
    assert_eq!(state.acknowledge(&[AckItem::Seq(NORMAL, 3)]).0, 1);
}

#[test]
fn early_pong_is_retried_until_confirmed_and_ack_overrides_it() {
    let mut state = subscribed_state();
    deliver(&mut state, 1, &[1, 2]);
    let both = [(NORMAL, 1), (NORMAL, 2)];
    assert!(state.retain(&both));
    let update = state.take_update(1).unwrap();
    assert_eq!(state.on_update_result(update, UpdateResult::Unconfirmed), (false, true));
    let update = state.take_update(1).unwrap();
    assert_eq!((&update.retained[..], &update.acked[..]), (&both[..], &[][..]));
    state.acknowledge(&[AckItem::Seq(NORMAL, 1)]);
    state.on_update_result(update, UpdateResult::Confirmed);
    assert_eq!((state.unconfirmed(), state.retaining()), (vec![(NORMAL, 1)], vec![]));
}

#[test]
fn full_session_evicts_retained_messages_before_unacked_ones() {
    let mut state = subscribed_state();
    let seqs: Vec<_> = (1..=MAX_TRACKED_MESSAGES as u64).collect();
    deliver(&mut state, 1, &seqs);
    let positions: Vec<_> = seqs.iter().map(|seq| (NORMAL, *seq)).collect();
    state.written(&positions);
    state.retain(&positions[1..]);
    let update = state.take_update(1).unwrap();
    state.on_update_result(update, UpdateResult::Confirmed);
    deliver(&mut state, 2, &[MAX_TRACKED_MESSAGES as u64 + 1]);
    assert_eq!(state.tracked_count(), 2);
    assert_eq!(state.acknowledge(&[AckItem::Seq(NORMAL, 1)]).0, 1);
}
