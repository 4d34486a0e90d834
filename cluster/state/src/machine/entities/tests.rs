use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetter, DeadLetterAction, DeadLetterId, IssueKind},
    entities::{
        ChangeCause, CommitOutcome, EntityId, EntityKind, IdempotencyKey, Increment, MAX_ROW_BYTES,
        RowRange, TimerUpdate, encode, index,
    },
};
use heliograph_storage::RowsRead;

use super::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, RoutedMessage, layout,
    queries::{self, OutboxBatch},
};
use crate::{
    machine::{
        Command, CommandOutcome, Effect, OutboxFork, ShardConfig, blobs,
        queries::digest,
        test_support::{TestShard, mailbox, message, payer},
    },
    model::{Blob, SLOT_COUNT, ShardId, Slot, UploadedBlob},
};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn address(key: &str) -> EntityAddress {
    EntityAddress { slot: Slot(5), id: EntityId::new(EntityKind(1), key).unwrap() }
}

fn idempotent_cause(number: u8) -> ChangeCause {
    ChangeCause::Request(IdempotencyKey([number; 16]))
}

/// Builds an `EntityChange` that writes no rows, for the entity named `key`. Its idempotency key
/// and its response are both derived from `number`.
fn change(key: &str, number: u8) -> EntityChange {
    EntityChange {
        entity: address(key),
        cause: idempotent_cause(number),
        response: Some(Bytes::copy_from_slice(&[number])),
        read_version: None,
        rows: Vec::new(),
        increments: Vec::new(),
        timers: Vec::new(),
        messages: Vec::new(),
        blobs: Vec::new(),
        index: None,
        payer: None,
        row_payers: Default::default(),
        forgotten_requests: Vec::new(),
        ignores_quota: false,
    }
}

fn put(key: &'static str, value: &'static str) -> (Bytes, Option<Bytes>) {
    (Bytes::from_static(key.as_bytes()), Some(Bytes::from_static(value.as_bytes())))
}

fn delete(key: &'static str) -> (Bytes, Option<Bytes>) {
    (Bytes::from_static(key.as_bytes()), None)
}

fn entity_message(to: &str, body: &'static str) -> RoutedMessage {
    RoutedMessage::Entity {
        to: address(to),
        from: address("sender").id,
        body: Bytes::from_static(body.as_bytes()),
    }
}

fn apply(shard: &mut TestShard, command: EntityCommand) -> EntityOutcome {
    match shard.apply_one(Command::Entities(Box::new(command))) {
        CommandOutcome::Entities(outcome) => outcome,
        other => panic!("{other:?}"),
    }
}

fn apply_change(shard: &mut TestShard, change: EntityChange) -> CommitOutcome {
    match apply(shard, EntityCommand::Change(change)) {
        EntityOutcome::Change(result) => result,
        other => panic!("{other:?}"),
    }
}

/// Returns an entity's version and all of its rows.
fn view(shard: &TestShard, key: &str) -> (u64, Vec<(Bytes, Bytes)>) {
    let view = queries::view(&shard.merged_rows(), &address(key), &[RowRange::all()], 0).unwrap();
    assert_eq!(view.ranges, [RowRange::all()]);
    (view.version, view.rows)
}

/// Consumes all messages in an entity's inbox and returns their bodies.
fn drain_inbox(shard: &mut TestShard, key: &str) -> Vec<String> {
    let mut bodies = Vec::new();
    while let Some((number, message)) =
        queries::first_inbox_message(&shard.merged_rows(), &address(key)).unwrap()
    {
        bodies.push(String::from_utf8(message.body.to_vec()).unwrap());
        let cause = ChangeCause::Message(number);
        let consume = EntityChange { cause, ..change(key, 0) };
        assert_eq!(apply_change(shard, consume.clone()), CommitOutcome::Applied);
        assert_eq!(
            apply_change(shard, consume),
            CommitOutcome::Duplicate(None),
            "an inbox message should be consumed only once"
        );
    }
    bodies
}

#[test]
fn generated_key_expires_long_before_chosen_key() {
    let mut shard = TestShard::new(ShardConfig::default());
    let cause = ChangeCause::Request(IdempotencyKey(*b"random bytesonce"));
    let changes = [EntityChange { cause, ..change("x", 1) }, change("x", 2)];
    let mut are_applied_at = |minutes: u64| {
        shard.advance_to(minutes * 60_000);
        shard.apply_one(Command::Expire { limit: 9 });
        changes.clone().map(|change| apply_change(&mut shard, change) == CommitOutcome::Applied)
    };
    assert_eq!(are_applied_at(0), [true, true]);
    assert_eq!(are_applied_at(25), [false, false]);
    assert_eq!(are_applied_at(35), [true, false]);
}

#[test]
fn change_is_idempotent_and_checks_read_version() {
    let mut shard = TestShard::new(ShardConfig::default());
    let first = EntityChange { read_version: Some(0), rows: vec![put("a", "1")], ..change("x", 1) };
    assert_eq!(apply_change(&mut shard, first.clone()), CommitOutcome::Applied);
    let (version, rows) = view(&shard, "x");
    assert_eq!(rows, [("a".into(), "1".into())]);
    let stale = EntityChange { read_version: Some(0), rows: vec![put("a", "2")], ..change("x", 2) };
    assert_eq!(apply_change(&mut shard, stale.clone()), CommitOutcome::Conflict);
    shard.reload();
    let response = Some(Bytes::from_static(&[1]));
    assert_eq!(apply_change(&mut shard, first), CommitOutcome::Duplicate(response));
    let retry = EntityChange { read_version: Some(version), ..stale };
    assert_eq!(apply_change(&mut shard, retry), CommitOutcome::Applied);
    assert!(view(&shard, "x").0 > version);
    // If the `response` of a change is `None`, the shard only validates the change. The shard must
    // write nothing, but must still report version conflicts and duplicate requests.
    let probe =
        |number, read_version| EntityChange { response: None, read_version, ..change("x", number) };
    assert_eq!(apply_change(&mut shard, probe(3, Some(version))), CommitOutcome::Conflict);
    assert_eq!(apply_change(&mut shard, probe(3, None)), CommitOutcome::Applied);
    assert_eq!(apply_change(&mut shard, probe(3, None)), CommitOutcome::Applied);
    let replayed = CommitOutcome::Duplicate(Some(Bytes::from_static(&[2])));
    assert_eq!(apply_change(&mut shard, probe(2, Some(version))), replayed);
}

#[test]
fn deleted_entity_leaves_no_rows_and_never_reuses_versions() {
    let mut shard = TestShard::new(ShardConfig::default());
    apply_change(&mut shard, EntityChange { rows: vec![put("a", "1")], ..change("x", 1) });
    let (before, _) = view(&shard, "x");
    apply_change(&mut shard, EntityChange { rows: vec![delete("a")], ..change("x", 2) });
    assert_eq!(view(&shard, "x"), (0, Vec::new()));
    apply_change(&mut shard, EntityChange { rows: vec![put("a", "1")], ..change("x", 3) });
    assert!(view(&shard, "x").0 > before);
    apply_change(&mut shard, EntityChange { rows: vec![delete("a")], ..change("x", 4) });
    shard.advance_to(DAY_MS);
    assert_eq!(shard.machine.next_expiry(&shard.rows, u64::MAX).unwrap(), Some(DAY_MS));
    assert_eq!(
        shard.apply_one(Command::Expire { limit: 9 }),
        CommandOutcome::Expired { count: 0, has_more: false }
    );
    let remaining_keys: Vec<_> = shard.rows.iter().map(|(key, _)| key.to_vec()).collect();
    assert_eq!(remaining_keys, [layout::counts()]);
    assert_eq!(queries::counts(&shard.rows).unwrap().idempotency_keys, 0);
}

#[test]
fn out_of_bounds_increment_stays_rejected_on_retry() {
    let mut shard = TestShard::new(ShardConfig::default());
    let add = |number, delta| {
        let increment = Increment { key: "n".into(), delta, min: 0, max: 10 };
        EntityChange { increments: vec![increment.clone(), increment], ..change("x", number) }
    };
    assert_eq!(apply_change(&mut shard, add(1, 4)), CommitOutcome::Applied);
    assert_eq!(view(&shard, "x").1, [("n".into(), encode(&8_i64))]);
    assert_eq!(apply_change(&mut shard, add(2, 2)), CommitOutcome::OutOfBounds);
    assert_eq!(apply_change(&mut shard, add(3, -4)), CommitOutcome::Applied);
    // Repeat request 2, which was rejected above. Its increment would now fit within the counter's
    // bounds. It must still not be applied, because the earlier rejection is stored under its
    // idempotency key.
    assert_eq!(apply_change(&mut shard, add(2, 2)), CommitOutcome::Duplicate(None));
    let text = EntityChange { rows: vec![put("n", "text")], ..add(4, 1) };
    assert_eq!(
        apply_change(&mut shard, text),
        CommitOutcome::OutOfBounds,
        "a text row should not be usable as a counter"
    );
    assert_eq!(view(&shard, "x").1, [("n".into(), encode(&0_i64))]);
}

#[test]
fn cross_shard_messages_arrive_once_and_in_order() {
    let (mut source, mut destination) =
        (TestShard::new(ShardConfig::default()), TestShard::new(ShardConfig::default()));
    let (from, to) = (ShardId(3), ShardId(4));
    for (number, body) in (1..).zip(["a", "b", "c"]) {
        let messages = vec![(Some(to), entity_message("y", body))];
        apply_change(&mut source, EntityChange { messages, ..change("x", number) });
    }
    assert_eq!(queries::next_outbox_shard(&source.rows, ShardId(0)).unwrap(), Some(to));
    assert_eq!(queries::outbox_len(&source.rows, to).unwrap(), 3);
    let OutboxBatch { epoch, first_seq, messages, .. } =
        queries::outbox_batch(&source.rows, to, 9, 9999).unwrap();
    assert_eq!((first_seq, messages.len()), (1, 3));
    let receive = |first_seq: u64, messages: &[RoutedMessage]| EntityCommand::Receive {
        from,
        epoch,
        first_seq,
        messages: messages.to_vec(),
        scope: Default::default(),
    };
    let received = |last_seq| EntityOutcome::Received { last_seq };
    assert_eq!(
        apply(&mut destination, receive(2, &messages[1..])),
        received(0),
        "later messages should be ignored until the first one arrives"
    );
    assert_eq!(apply(&mut destination, receive(1, &messages[..2])), received(2));
    destination.reload();
    assert_eq!(apply(&mut destination, receive(1, &messages)), received(3));
    assert_eq!(apply(&mut destination, receive(1, &messages)), received(3));
    assert_eq!(queries::next_inbox_entity(&destination.rows, None).unwrap(), Some(address("y")));
    assert_eq!(drain_inbox(&mut destination, "y"), ["a", "b", "c"]);
    assert_eq!(queries::next_inbox_entity(&destination.rows, None).unwrap(), None);
    apply(&mut source, EntityCommand::TruncateOutbox { to, last_seq: 2 });
    apply(&mut source, EntityCommand::TruncateOutbox { to, last_seq: 2 });
    assert_eq!(queries::counts(&source.rows).unwrap().outbox_len, 1);
    assert_eq!(queries::outbox_batch(&source.rows, to, 9, 9999).unwrap().first_seq, 3);
    apply(&mut source, EntityCommand::TruncateOutbox { to, last_seq: 3 });
    assert_eq!(queries::next_outbox_shard(&source.rows, ShardId(0)).unwrap(), None);
    let messages = vec![(Some(to), entity_message("y", "d"))];
    apply_change(&mut source, EntityChange { messages, ..change("x", 9) });
    assert_eq!(
        queries::outbox_batch(&source.rows, to, 9, 9999).unwrap().first_seq,
        4,
        "sequence numbers should continue after truncation"
    );
}

/// Builds a message to `y` in `slot`, with the prefix that names a transaction's owner.
fn paid_message(slot: u16) -> RoutedMessage {
    let owner = rmp_serde::to_vec(&payer("a").unwrap().owner).unwrap();
    let mut message = entity_message("y", "");
    let RoutedMessage::Entity { to, body, .. } = &mut message else { unreachable!() };
    to.slot = Slot(slot);
    *body = [&[0], &owner[..], b"paid"].concat().into();
    message
}

#[test]
fn queued_message_is_charged_to_its_network_until_it_is_handled() {
    let [mut source, mut destination] = [(); 2].map(|()| TestShard::new(ShardConfig::default()));
    let (from, to, child) = (ShardId(3), ShardId(4), ShardId(5));
    let messages = vec![(Some(to), paid_message(5))];
    apply_change(&mut source, EntityChange { messages, ..change("x", 1) });
    let charged = source.network_usage();
    assert!(charged.disk_bytes > 0 && charged.queued == 1);

    let OutboxBatch { epoch, first_seq, messages, .. } =
        queries::outbox_batch(&source.rows, to, 9, 9999).unwrap();
    let scope = Default::default();
    apply(&mut destination, EntityCommand::Receive { from, epoch, first_seq, messages, scope });
    let fork = OutboxFork { parent: to, child, child_first_slot: Slot(9) };
    apply(&mut source, EntityCommand::ForkOutbox(fork));
    for to in [to, child] {
        assert!(!source.network_usage().is_empty());
        apply(&mut source, EntityCommand::TruncateOutbox { to, last_seq: 1 });
    }
    assert!(source.network_usage().is_empty());
    assert_eq!(destination.network_usage(), charged);

    let (entity, reason, detail) = (address("y"), IssueKind::MessageFaulty, String::new());
    let dead_letter = EntityCommand::DeadLetter { entity, seq: 1, attempts: 6, reason, detail };
    apply(&mut destination, dead_letter);
    assert!(destination.network_usage().is_empty());
    let resolution = DeadLetterAction::Retry;
    apply(&mut destination, EntityCommand::ResolveDeadLetters { seqs: vec![1], resolution });
    assert_eq!(destination.network_usage(), charged);
    assert_eq!(drain_inbox(&mut destination, "y"), ["paid"]);
    assert!(destination.network_usage().is_empty());
}

#[test]
fn split_divides_charges_of_inbox_messages() {
    let mut parent = TestShard::new(ShardConfig::default());
    let messages = vec![(None, paid_message(5)), (None, paid_message(SLOT_COUNT - 1))];
    apply_change(&mut parent, EntityChange { messages, ..change("x", 1) });
    let total = parent.network_usage();
    let mut child = parent.split_in_half();
    let [lower, upper] = [&mut parent, &mut child].map(|shard| {
        shard.apply_one(Command::CleanUpSplit { limit: 999 });
        shard.network_usage()
    });
    assert!(lower == upper && !lower.is_empty());
    assert_eq!(lower.saturating_add(upper), total);
}

#[test]
fn idempotency_key_is_charged_even_if_its_change_writes_nothing() {
    let out_of_bounds = Increment { key: "n".into(), delta: 1, min: 0, max: 0 };
    for increments in [Vec::new(), vec![out_of_bounds]] {
        let mut shard = TestShard::new(ShardConfig::default());
        let request = EntityChange { increments, payer: payer("a"), ..change("x", 1) };
        assert_eq!(super::change_costs(&shard.rows, &request).unwrap().len(), 1);
        apply_change(&mut shard, request);
        assert!(shard.network_usage().disk_bytes > 0);
    }
}

/// A shard that is restored from a backup reuses sequence numbers that other shards have already
/// received. Its new messages must be delivered instead of being dropped as duplicates.
#[test]
fn restored_shard_resumes_delivery_in_new_epoch() {
    let (from, to) = (ShardId(3), ShardId(4));
    let enqueue = |shard: &mut TestShard, number, body| {
        let messages = vec![(Some(to), entity_message("y", body))];
        apply_change(shard, EntityChange { messages, ..change("x", number) });
    };
    let send = |source: &TestShard, destination: &mut TestShard| {
        let OutboxBatch { epoch, first_seq, messages, .. } =
            queries::outbox_batch(&source.rows, to, 9, 9999).unwrap();
        apply(
            destination,
            EntityCommand::Receive { from, epoch, first_seq, messages, scope: Default::default() },
        )
    };
    let (mut source, mut destination) =
        (TestShard::new(ShardConfig::default()), TestShard::new(ShardConfig::default()));
    enqueue(&mut source, 1, "a");
    source.reload();
    let backup = source.rows.clone();
    enqueue(&mut source, 2, "lost");
    enqueue(&mut source, 3, "as well");
    assert_eq!(send(&source, &mut destination), EntityOutcome::Received { last_seq: 3 });
    source.rows = backup;
    source.reload();
    apply(&mut source, EntityCommand::StartOutboxEpoch);
    enqueue(&mut source, 4, "b");
    assert_eq!(send(&source, &mut destination), EntityOutcome::Received { last_seq: 2 });
    assert_eq!(send(&source, &mut destination), EntityOutcome::Received { last_seq: 2 });
    assert_eq!(drain_inbox(&mut destination, "y"), ["a", "lost", "as well", "b"]);
    // Simulate a destination shard that has lost its state. The sending shard has already deleted
    // the first message from its outbox. The destination must skip that message and receive the
    // remaining one.
    let mut empty_destination = TestShard::new(ShardConfig::default());
    apply(&mut source, EntityCommand::TruncateOutbox { to, last_seq: 1 });
    assert_eq!(send(&source, &mut empty_destination), EntityOutcome::Received { last_seq: 2 });
    assert_eq!(drain_inbox(&mut empty_destination, "y"), ["b"]);
}

#[test]
fn timers_fire_once_unless_canceled_or_reset() {
    let mut shard = TestShard::new(ShardConfig::default());
    let set = |name: &'static str, after_ms, body: &'static str| TimerUpdate {
        name: name.into(),
        schedule: Some((after_ms, body.into())),
    };
    let timers = vec![set("a", 10, "early"), set("b", 20, "never"), set("c", 20, "old")];
    apply_change(&mut shard, EntityChange { timers, ..change("x", 1) });
    let timers = vec![TimerUpdate { name: "b".into(), schedule: None }, set("c", 30, "new")];
    apply_change(&mut shard, EntityChange { timers, ..change("x", 2) });
    assert_eq!(shard.machine.next_expiry(&shard.rows, u64::MAX).unwrap(), Some(10));
    let applied = shard.apply(29, vec![Command::Expire { limit: 9 }]);
    assert_eq!(applied.effects, [Effect::EntityMessagesPending]);
    assert_eq!(drain_inbox(&mut shard, "x"), ["early"]);
    shard.apply(30, vec![Command::Expire { limit: 9 }]);
    assert_eq!(drain_inbox(&mut shard, "x"), ["new"]);
}

#[test]
fn change_of_any_entity_fires_due_timers() {
    let mut shard = TestShard::new(ShardConfig::default());
    let timers = vec![TimerUpdate { name: "a".into(), schedule: Some((10, "due".into())) }];
    apply_change(&mut shard, EntityChange { timers, ..change("x", 1) });
    shard.apply(10, vec![Command::Entities(Box::new(EntityCommand::Change(change("y", 2))))]);
    assert_eq!(drain_inbox(&mut shard, "x"), ["due"]);
}

#[test]
fn timers_beyond_the_limit_of_one_entry_fire_later() {
    const TIMERS: u64 = 500;
    let mut shard = TestShard::new(ShardConfig::default());
    let set = |after_ms: u64| TimerUpdate {
        name: after_ms.to_string().into(),
        schedule: Some((after_ms, "due".into())),
    };
    let timers = (1..=TIMERS).map(set).collect();
    apply_change(&mut shard, EntityChange { timers, ..change("x", 1) });
    for _ in 0..TIMERS {
        shard.apply(2 * TIMERS, vec![Command::Expire { limit: 1 }]);
    }
    assert_eq!(queries::counts(&shard.rows).unwrap().inbox_len, TIMERS);
}

#[test]
fn fired_timer_is_withdrawn_if_it_is_canceled_or_reset_before_its_handler_runs() {
    let mut shard = TestShard::new(ShardConfig::default());
    let set = |name: &'static str, body: &'static str| TimerUpdate {
        name: name.into(),
        schedule: Some((10, body.into())),
    };
    let timers = vec![set("a", "kept"), set("b", "canceled"), set("c", "old")];
    apply_change(&mut shard, EntityChange { timers, ..change("x", 1) });
    shard.apply(10, vec![Command::Expire { limit: 9 }]);
    shard.reload();
    let timers = vec![TimerUpdate { name: "b".into(), schedule: None }, set("c", "new")];
    apply_change(&mut shard, EntityChange { timers, ..change("x", 2) });
    assert_eq!(drain_inbox(&mut shard, "x"), ["kept"]);
    shard.apply(DAY_MS + 10, vec![Command::Expire { limit: 9 }]);
    assert_eq!(drain_inbox(&mut shard, "x"), ["new"]);
    let (from, to) = (layout::timer(&address("x"), b""), layout::timer(&address("x"), b"z"));
    assert!(shard.rows.iter().all(|(key, _)| key[..] < from[..] || key[..] > to[..]));
    assert_eq!(queries::counts(&shard.rows).unwrap().inbox_len, 0);
}

#[test]
fn inbox_numbers_and_thus_dead_letter_ids_continue_above_new_epoch() {
    let mut shard = TestShard::new(ShardConfig::default());
    apply(&mut shard, EntityCommand::StartEpoch { wall_ms: 5 });
    let messages = vec![(None, entity_message("y", "hello"))];
    apply_change(&mut shard, EntityChange { messages, ..change("x", 1) });
    let (seq, _) = queries::first_inbox_message(&shard.rows, &address("y")).unwrap().unwrap();
    let view = queries::view(&shard.rows, &address("unknown"), &[], 0).unwrap();
    assert_eq!((view.epoch.0, seq), (5000, 5001));
}

#[test]
fn dead_letters_can_be_listed_retried_and_dropped() {
    let mut shard = TestShard::new(ShardConfig::default());
    let messages = vec![(None, entity_message("y", "bad")), (None, entity_message("y", "good"))];
    apply_change(&mut shard, EntityChange { messages, ..change("x", 1) });
    let (seq, _) = queries::first_inbox_message(&shard.rows, &address("y")).unwrap().unwrap();
    let dead_letter = |shard: &mut TestShard, reason| {
        let (entity, detail) = (address("y"), "why".into());
        apply(shard, EntityCommand::DeadLetter { entity, seq, attempts: 6, reason, detail });
    };
    let resolve = |shard: &mut TestShard, resolution| {
        let seqs = vec![seq, seq + 1];
        match apply(shard, EntityCommand::ResolveDeadLetters { seqs, resolution }) {
            EntityOutcome::Resolved { count } => count,
            other => panic!("{other:?}"),
        }
    };
    let counts = |shard: &TestShard| {
        let counts = queries::counts(&shard.rows).unwrap();
        (counts.inbox_len, counts.dead_letters)
    };
    shard.advance_to(7);
    dead_letter(&mut shard, IssueKind::MessageRejected);
    dead_letter(&mut shard, IssueKind::MessageRejected);
    assert_eq!(counts(&shard), (1, [1, 0]));
    assert_eq!(drain_inbox(&mut shard, "y"), ["good"]);
    let list_dead_letters =
        |shard: &TestShard| queries::list_dead_letters(&shard.rows, ShardId(3), 0, 9).unwrap();
    let expected = DeadLetter {
        id: DeadLetterId { shard: 3, number: seq },
        kind: 1,
        reason: IssueKind::MessageRejected,
        since_ms: 7,
        attempts: 6,
        error: "why".into(),
    };
    assert_eq!(list_dead_letters(&shard), [expected]);
    // A retried message returns to the inbox and keeps its attempt count.
    assert_eq!(resolve(&mut shard, DeadLetterAction::Retry), 1);
    assert_eq!((counts(&shard), list_dead_letters(&shard).len()), ((1, [0, 0]), 0));
    dead_letter(&mut shard, IssueKind::MessageFaulty);
    assert_eq!((counts(&shard), list_dead_letters(&shard)[0].attempts), ((0, [0, 1]), 12));
    resolve(&mut shard, DeadLetterAction::Retry);
    assert_eq!(drain_inbox(&mut shard, "y"), ["bad"]);
    assert_eq!(resolve(&mut shard, DeadLetterAction::Drop), 0, "no dead letters should remain");
    // A dropped dead letter is deleted permanently.
    let messages = vec![(None, entity_message("y", "bad"))];
    apply_change(&mut shard, EntityChange { messages, ..change("x", 2) });
    let (seq, _) = queries::first_inbox_message(&shard.rows, &address("y")).unwrap().unwrap();
    let (entity, reason) = (address("y"), IssueKind::MessageFaulty);
    apply(
        &mut shard,
        EntityCommand::DeadLetter { entity, seq, attempts: 6, reason, detail: "why".into() },
    );
    let drop =
        EntityCommand::ResolveDeadLetters { seqs: vec![seq], resolution: DeadLetterAction::Drop };
    assert_eq!(apply(&mut shard, drop), EntityOutcome::Resolved { count: 1 });
    assert_eq!((counts(&shard), list_dead_letters(&shard).len()), ((0, [0, 0]), 0));
}

#[test]
fn dead_letter_list_skips_slots_of_other_shard_and_respects_limit() {
    let mut shard = TestShard::new(ShardConfig::default());
    let mut seqs = Vec::new();
    for (number, slot) in (1..).zip([5, SLOT_COUNT - 1, 5, 5]) {
        let entity = EntityAddress { slot: Slot(slot), ..address("y") };
        let (to, from) = (entity.clone(), address("x").id);
        let messages = vec![(None, RoutedMessage::Entity { to, from, body: "bad".into() })];
        apply_change(&mut shard, EntityChange { messages, ..change("x", number) });
        let (seq, _) = queries::first_inbox_message(&shard.rows, &entity).unwrap().unwrap();
        let (reason, detail) = (IssueKind::MessageFaulty, "why".into());
        apply(&mut shard, EntityCommand::DeadLetter { entity, seq, attempts: 6, reason, detail });
        seqs.push(seq);
    }
    shard.split_in_half();
    let listed = queries::list_dead_letters(&shard.rows, ShardId(0), 0, 2).unwrap();
    let listed: Vec<_> = listed.iter().map(|letter| letter.id.number).collect();
    assert_eq!(listed, [seqs[0], seqs[2]]);
}

#[test]
fn change_with_message_larger_than_row_is_rejected() {
    let mut shard = TestShard::new(ShardConfig::default());
    let content = "x".repeat(MAX_ROW_BYTES + 1);
    let to_mailbox = RoutedMessage::Mailbox(message(7, "a", "1", &content));
    let to_entity =
        RoutedMessage::Entity { to: address("y"), from: address("x").id, body: content.into() };
    for (number, oversized) in [(1, to_mailbox), (2, to_entity)] {
        let change = EntityChange { messages: vec![(None, oversized)], ..change("x", number) };
        assert_eq!(apply_change(&mut shard, change), CommitOutcome::TooLarge);
    }
}

/// The leader uses this size to limit the size of a Raft entry.
#[test]
fn command_size_includes_response_rows_timers_and_messages() {
    let content = "x".repeat(1000);
    let payload = Bytes::from(content.clone());
    let change = EntityChange {
        response: Some(payload.clone()),
        rows: vec![("a".into(), Some(payload.clone()))],
        timers: vec![TimerUpdate { name: "b".into(), schedule: Some((1, payload)) }],
        messages: vec![(None, RoutedMessage::Mailbox(message(7, "a", "1", &content)))],
        ..change("x", 1)
    };
    let bytes = Command::Entities(Box::new(EntityCommand::Change(change))).content_bytes();
    assert!((4000..4200).contains(&bytes), "{bytes}");
}

#[test]
fn entity_message_to_mailbox_is_enqueued() {
    let mut shard = TestShard::new(ShardConfig::default());
    let outbox_message = RoutedMessage::Mailbox(message(7, "a", "1", "content"));
    let command = EntityChange { messages: vec![(None, outbox_message)], ..change("x", 1) };
    let command = Command::Entities(Box::new(EntityCommand::Change(command)));
    let applied = shard.apply(1, vec![command]);
    assert!(
        matches!(&applied.effects[..], [Effect::Enqueued { mailbox: to, .. }] if *to == mailbox(7))
    );
}

#[test]
fn large_view_is_truncated_and_reports_covered_range() {
    let mut shard = TestShard::new(ShardConfig::default());
    for number in 0..20_u8 {
        let value = Bytes::from(vec![number; 10_000]);
        let rows = vec![(Bytes::copy_from_slice(&[number]), Some(value))];
        apply_change(&mut shard, EntityChange { rows, ..change("x", number) });
    }
    let view = queries::view(&shard.rows, &address("x"), &[RowRange::all()], 0).unwrap();
    let last = view.rows.last().unwrap().0.clone();
    assert!((7..=15).contains(&view.rows.len()), "{}", view.rows.len());
    assert_eq!(view.ranges[0].to, [&last[..], &[0]].concat());
    let remainder = RowRange { from: view.ranges[0].to.clone(), ..RowRange::all() };
    let remainder = queries::view(&shard.rows, &address("x"), &[remainder], 0).unwrap();
    assert_eq!(remainder.rows[0].0[0], last[0] + 1);
}

#[test]
fn digest_covers_entity_rows_inbox_and_outbox() {
    let mut shard = TestShard::new(ShardConfig::default());
    let mut seen = vec![digest(&shard.merged_rows()).unwrap()];
    let to = Some(ShardId(1));
    for change in [
        EntityChange { rows: vec![put("a", "1")], ..change("x", 1) },
        EntityChange { messages: vec![(None, entity_message("y", "1"))], ..change("x", 2) },
        EntityChange { messages: vec![(to, entity_message("y", "1"))], ..change("x", 3) },
    ] {
        apply_change(&mut shard, change);
        let current = digest(&shard.merged_rows()).unwrap();
        assert!(!seen.contains(&current));
        seen.push(current);
    }
    // Unlike a change, this command writes no row of an entity.
    apply(&mut shard, EntityCommand::TruncateOutbox { to: ShardId(1), last_seq: 1 });
    assert!(!seen.contains(&digest(&shard.merged_rows()).unwrap()));
    assert!(shard.rows.get(&layout::counts()).unwrap().is_some());
}

/// Compares the stored size of an entity (a replicated application object) with that of a pending
/// message. Both are stored only as rows, so an entity also needs no more memory or reads at
/// startup than a message.
#[test]
fn entity_uses_no_more_storage_than_pending_message() {
    const COUNT: usize = 200;
    let stored_bytes = |shard: &TestShard| -> usize {
        shard.rows.iter().map(|(key, row)| key.len() + row.len()).sum()
    };
    let content = "x".repeat(200);
    let mut messages = TestShard::new(ShardConfig::default());
    for number in 0..COUNT {
        let message = message(7, "a-device", &format!("{number:016}"), &content);
        messages.apply_one(Command::Enqueue(message));
    }
    messages.reload();
    let mut entities = TestShard::new(ShardConfig::default());
    for number in 0..COUNT {
        let rows = vec![(Bytes::new(), Some(content.clone().into()))];
        let number = u8::try_from(number).unwrap();
        apply_change(
            &mut entities,
            EntityChange { rows, ..change(&format!("entity-{number:09}"), number) },
        );
    }
    entities.reload();
    let (message, entity) = (stored_bytes(&messages) / COUNT, stored_bytes(&entities) / COUNT);
    assert!(entity <= message, "entity uses {entity} bytes, message uses {message} bytes");
    // Idempotency keys expire after a day.
    entities.advance_to(DAY_MS);
    entities.apply_one(Command::Expire { limit: 999 });
    entities.reload();
    let entity = stored_bytes(&entities) / COUNT;
    println!("entity uses {entity} bytes, message uses {message} bytes");
}

fn uploaded(number: u64) -> UploadedBlob {
    let blob = Blob { id: blobs::blob_id(1_000, number).0, key: [7; 32], bytes: 1 };
    UploadedBlob { blob, root: [8; 32], replicas: vec![1, 2], child_shard: None }
}

#[test]
fn blob_is_released_when_replaced_or_row_is_deleted() {
    let mut shard = TestShard::new(ShardConfig::default());
    shard.machine.set_voters(vec![[1, 2, 3].into()]);
    let key = Bytes::from_static(b"a");
    let attach_blob = |number, blob| EntityChange {
        rows: vec![put("a", "1")],
        blobs: vec![(key.clone(), uploaded(blob))],
        ..change("x", number)
    };
    let blob_ids = |shard: &TestShard| {
        let blob_ids = blobs::list_blobs(&shard.merged_rows(), blobs::blob_id(0, 0), 9).unwrap();
        blob_ids.into_iter().map(|(id, _)| id.0).collect::<Vec<_>>()
    };
    let [first, second] = [1, 2].map(|number| uploaded(number).blob.id);
    assert_eq!(apply_change(&mut shard, attach_blob(1, 1)), CommitOutcome::Applied);
    assert_eq!(
        apply_change(&mut shard, attach_blob(2, 1)),
        CommitOutcome::NotUploaded,
        "a blob that is already referenced should be rejected"
    );
    let renamed = EntityChange { rows: vec![put("a", "2")], ..change("x", 3) };
    assert_eq!(apply_change(&mut shard, renamed), CommitOutcome::Applied);
    assert_eq!(blob_ids(&shard), [first]);
    assert_eq!(apply_change(&mut shard, attach_blob(4, 2)), CommitOutcome::Applied);
    assert_eq!(blob_ids(&shard), [second]);
    let under_replicated = UploadedBlob { replicas: vec![1], ..uploaded(3) };
    let under_replicated =
        EntityChange { blobs: vec![(key.clone(), under_replicated)], ..attach_blob(5, 3) };
    assert_eq!(apply_change(&mut shard, under_replicated), CommitOutcome::NotUploaded);
    let duplicated = vec![(key.clone(), uploaded(3)), (Bytes::from_static(b"b"), uploaded(3))];
    let duplicated = EntityChange { blobs: duplicated, ..attach_blob(7, 3) };
    assert_eq!(apply_change(&mut shard, duplicated), CommitOutcome::NotUploaded);
    apply_change(&mut shard, EntityChange { rows: vec![delete("a")], ..change("x", 6) });
    assert_eq!(blob_ids(&shard), [[0; 16]; 0]);
    let released: Vec<_> = shard.machine.take_released_blobs().iter().map(|(id, _)| id.0).collect();
    assert_eq!(released, [first, second]);
    assert_eq!(view(&shard, "x"), (0, vec![]), "the entity should have no version or rows left");
}

#[test]
fn view_reads_multiple_ranges_up_to_their_limits() {
    let mut shard = TestShard::new(ShardConfig::default());
    let rows = ["a", "b1", "b2", "b3", "c1"].map(|key| put(key, "1")).into();
    apply_change(&mut shard, EntityChange { rows, ..change("x", 1) });
    let mut ranges = [
        RowRange::single("a"),
        RowRange::single("b"),
        RowRange::with_prefix(b"b", 2),
        RowRange::with_prefix(b"c", 2),
    ];
    let view = queries::view(&shard.merged_rows(), &address("x"), &ranges, 0).unwrap();
    assert!(view.rows.iter().map(|(key, _)| key).eq(["a", "b1", "b2", "c1"].iter()));
    ranges[2] = ranges[2].up_to(b"b2");
    assert_eq!(view.ranges, ranges);
}

#[test]
fn each_index_entry_is_in_one_shard_after_the_cleanup_of_a_split() {
    let mut parent = TestShard::new(ShardConfig::default());
    let index = EntityAddress { slot: Slot(0), id: index::entity_id(EntityKind(1), 0) };
    for number in 0..16u8 {
        let key = number.to_string();
        let keys = vec![(key.clone().into(), true)];
        let update = index::IndexUpdate { keys, feed_payloads: Vec::new() };
        let index = Some(Box::new((index.clone(), update)));
        apply_change(&mut parent, EntityChange { index, ..change(&key, number) });
    }
    let child = parent.split_in_half();
    let entries = [parent, child].map(|mut shard| {
        shard.apply_one(Command::CleanUpSplit { limit: 999 });
        let keys = shard.rows.iter().filter_map(|(key, _)| layout::parse_index_row(key));
        keys.filter(|key| key.starts_with(b"e")).count()
    });
    assert!(entries[0] + entries[1] == 16 && !entries.contains(&0), "{entries:?}");
}

#[test]
fn ensured_change_is_indexed_once_without_idempotency_row() {
    let mut shard = TestShard::new(ShardConfig::default());
    for key in ["x", "y"] {
        let indexing = index::IndexUpdate {
            keys: vec![(key.into(), true)],
            feed_payloads: vec!["new".into()],
        };
        let ensured = EntityChange {
            cause: ChangeCause::Ensure(IdempotencyKey([1; 16])),
            read_version: Some(0),
            rows: vec![put("a", "1")],
            index: Some(Box::new((address("index"), indexing))),
            ..change(key, 1)
        };
        assert_eq!(apply_change(&mut shard, ensured.clone()), CommitOutcome::Applied);
        assert_eq!(apply_change(&mut shard, ensured), CommitOutcome::Conflict);
    }
    assert_eq!(queries::counts(&shard.merged_rows()).unwrap().idempotency_keys, 0);
    let (_, rows) = view(&shard, "index");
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
