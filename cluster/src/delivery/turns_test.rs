use super::*;
use crate::machine::test_support::message;

/// Message `id` to mailbox `to`.
fn message_to(mailbox: u8, id: &str) -> Enqueue {
    message(mailbox, "sender", id, id)
}

/// How those behind it name a message.
fn token(id: u64, enqueue: &Enqueue) -> Option<(u128, u16)> {
    Some((enqueue.fingerprint, sequence_number(id)))
}

/// Takes messages to mailbox 1 in.
fn push_all(sequencer: &mut SendSequencer, ids: &[&str]) -> Vec<(u64, Enqueue)> {
    ids.iter().map(|id| (sequencer.push(&message_to(1, id)), message_to(1, id))).collect()
}

#[test]
fn messages_are_pipelined_and_reference_their_predecessor() {
    let mut sequencer = SendSequencer::new(7);
    let sent = push_all(&mut sequencer, &["a", "b", "c"]);
    let other_mailbox = sequencer.push(&message_to(2, "d"));
    assert_eq!(
        sequencer.next_step(other_mailbox),
        SendStep::Send(None),
        "other recipients wait for nobody"
    );
    assert_eq!(sequencer.next_step(sent[0].0), SendStep::Send(None));
    assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(token(sent[0].0, &sent[0].1)));
    assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
    assert!(sequencer.on_completed(sent[1].0).is_empty());
    let next = sequencer.push(&message_to(1, "e"));
    assert_eq!(sequencer.next_step(next), SendStep::Send(token(sent[2].0, &sent[2].1)));
}

#[test]
fn out_of_order_messages_are_resent_after_predecessor_completes() {
    let mut sequencer = SendSequencer::new(0);
    let sent = push_all(&mut sequencer, &["a", "b", "c", "d"]);
    // `a` is still on its way.
    for (id, _) in [&sent[2], &sent[1]] {
        assert!(sequencer.on_out_of_order(*id).is_empty());
        assert_eq!(sequencer.next_step(*id), SendStep::Wait);
    }
    let late = sequencer.push(&message_to(1, "e"));
    assert_eq!(sequencer.next_step(late), SendStep::Send(token(sent[3].0, &sent[3].1)));
    assert_eq!(sequencer.on_completed(sent[0].0), [sent[1].0, sent[2].0], "in their order");
    assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(None));
    assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
    // The refusal of its first attempt comes late: the one before it went out since.
    assert_eq!(sequencer.on_out_of_order(sent[3].0), [sent[3].0]);
    assert_eq!(sequencer.next_step(sent[3].0), SendStep::Send(token(sent[2].0, &sent[2].1)));
}

#[test]
fn new_messages_queue_behind_waiting_messages() {
    let mut sequencer = SendSequencer::new(0);
    let sent = push_all(&mut sequencer, &["a", "b"]);
    sequencer.on_out_of_order(sent[1].0);
    let next = sequencer.push(&message_to(1, "c"));
    assert_eq!(sequencer.next_step(next), SendStep::Wait);
    // It gives up: nobody was asked for it, so nothing is left behind.
    assert!(sequencer.on_abandoned(next, Box::new(message_to(1, "c"))).is_empty());
    assert_eq!(sequencer.on_completed(sent[0].0), [sent[1].0]);
    assert!(sequencer.on_completed(sent[1].0).is_empty());
    assert_eq!(sequencer.items.capacity(), 0, "an idle connection owns no queue");
}

#[test]
fn abandoned_message_is_resolved_before_next_send() {
    let mut sequencer = SendSequencer::new(0);
    let sent = push_all(&mut sequencer, &["a", "b"]);
    for (id, enqueue) in sent.clone() {
        sequencer.on_abandoned(id, Box::new(enqueue));
    }
    let next = push_all(&mut sequencer, &["c", "d"]);
    assert_eq!(sequencer.next_step(next[1].0), SendStep::Wait, "the first one asks");
    assert_eq!(
        sequencer.next_step(next[0].0),
        SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
    );
    assert_eq!(sequencer.next_step(next[0].0), SendStep::Wait, "it is asked for already");
    // It gives up as well, and the next one takes over.
    assert_eq!(sequencer.on_abandoned(sent[0].0, Box::new(sent[0].1.clone())), [next[0].0]);
    assert_eq!(sequencer.on_abandoned(next[0].0, Box::new(next[0].1.clone())), [next[1].0]);
    assert_eq!(
        sequencer.next_step(next[1].0),
        SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
    );
    assert_eq!(sequencer.on_completed(sent[0].0), [next[1].0]);
    assert_eq!(
        sequencer.next_step(next[1].0),
        SendStep::Resolve(sent[1].0, Box::new(sent[1].1.clone()))
    );
    assert_eq!(sequencer.on_completed(sent[1].0), [next[1].0]);
    assert_eq!(sequencer.next_step(next[1].0), SendStep::Send(None));
    assert_eq!(sequencer.abandoned_bytes, 0);
}

#[test]
fn abandoned_bytes_are_bounded() {
    let mut sequencer = SendSequencer::new(0);
    let mut number = 0;
    while !sequencer.is_over_limit() {
        number += 1;
        let enqueue = Enqueue { content: vec![0; 10_000].into(), ..message_to(number, "m") };
        let id = sequencer.push(&enqueue);
        sequencer.on_abandoned(id, Box::new(enqueue));
    }
    assert!(usize::from(number) <= 1 + MAX_ABANDONED_BYTES / 10_000);
}
