//! Allocation budgets for the message path.
//!
//! Allocation counts are the same on every machine, so they catch regressions that timings on
//! shared machines cannot. If a change lowers a count, lower its budget too.

use allocation_counter::measure;
use bytes::Bytes;
use heliograph_storage::{GroupId, MemoryRows};

use crate::{
    machine::{
        Command, CommandBatch, Effect, Enqueue, MessageOrigin, SendOrder, ShardConfig,
        ShardStateMachine, queries,
    },
    model::{DeviceId, MailboxKey, MessageId, Priority},
    raft::allocations_tests,
    relay::wire::{self, RelayRequest},
};

/// Number of commands per test batch. A shard builds batches of this size when 128 requests are in
/// flight.
const BATCH_SIZE: usize = 128;

/// Asserts that `work` performs at most `max` allocations.
pub(crate) fn assert_max_allocations(max: u64, label: &str, work: impl FnOnce()) {
    let allocations = measure(work).count_total;
    println!("{label}: {allocations} allocations, bound {max}");
    assert!(
        allocations <= max,
        "{label}: {allocations} allocations for {BATCH_SIZE} messages, expected at most {max}"
    );
}

fn message(number: u64) -> Enqueue {
    Enqueue {
        mailbox: MailboxKey([number as u8 % 100; 16]),
        sender: DeviceId::new("device-0123456789").unwrap(),
        message_id: MessageId::new(&format!("{number:032x}")).unwrap(),
        priority: Priority::Normal,
        ttl_ms: 1_000_000,
        fingerprint: u128::from(number) << 64 | 7,
        sender_fingerprint: 1,
        content_fingerprint: number,
        content: Bytes::from(vec![7; 256]),
        order: SendOrder::default(),
        blob: None,
        origin: MessageOrigin::Unspecified,
        receipt: None,
    }
}

fn batch(first: u64) -> CommandBatch {
    let commands =
        (first..first + BATCH_SIZE as u64).map(|number| Command::Enqueue(message(number)));
    CommandBatch { time_ms: 1_000_000 + first, commands: commands.collect() }
}

fn ack_batch(effects: &[Effect]) -> CommandBatch {
    let command = |effect: &Effect| match effect {
        Effect::Enqueued { mailbox, message, .. } => {
            Command::Acknowledge { mailbox: *mailbox, items: vec![message.position()] }
        }
        other => panic!("expected an Enqueued effect, got {other:?}"),
    };
    CommandBatch { time_ms: 0, commands: effects.iter().map(command).collect() }
}

#[test]
fn batch_codec_stays_within_allocation_budget() {
    let batch = batch(0);
    let mut encoded = Bytes::new();
    assert_max_allocations(2, "encoding a batch", || encoded = batch.encode());
    let mut decoded = None;
    assert_max_allocations(385, "decoding a batch", || {
        decoded = CommandBatch::decode(&encoded).ok()
    });
    assert_eq!(decoded, Some(batch));
}

#[test]
fn batch_apply_stays_within_allocation_budget() {
    let mut rows = MemoryRows::default();
    let mut machine = ShardStateMachine::load(&rows, ShardConfig::default()).unwrap();
    // Apply 20 batches before measuring, so that the state machine's internal tables have stopped
    // growing.
    for round in 0..20 {
        let applied = machine.apply(&mut rows, &batch(round * BATCH_SIZE as u64)).unwrap();
        machine.apply(&mut rows, &ack_batch(&applied.effects)).unwrap();
    }
    let sent = batch(20 * BATCH_SIZE as u64);
    let mut applied = None;
    assert_max_allocations(520, "applying 128 messages", || {
        applied = machine.apply(&mut rows, &sent).ok();
    });
    let acknowledged = ack_batch(&applied.unwrap().effects);
    assert_max_allocations(132, "applying 128 acknowledgements", || {
        drop(machine.apply(&mut rows, &acknowledged).unwrap());
    });
}

#[test]
fn paged_read_of_long_mailbox_stays_within_allocation_budget() {
    let mut rows = MemoryRows::default();
    let mut machine = ShardStateMachine::load(&rows, ShardConfig::default()).unwrap();
    let mailbox = MailboxKey([7; 16]);
    for round in 0..16 {
        let mut sent = batch(round * BATCH_SIZE as u64);
        for command in &mut sent.commands {
            let Command::Enqueue(message) = command else { panic!("{command:?}") };
            message.mailbox = mailbox;
        }
        machine.apply(&mut rows, &sent).unwrap();
    }
    let current = machine.merged_rows(&rows);
    let mut read = 0;
    assert_max_allocations(665, "reading 128 of 2,048 messages", || {
        let page =
            queries::read_queue(&current, &mailbox, Priority::Normal, 1000, BATCH_SIZE, 1 << 20);
        read = page.unwrap().items.len();
    });
    assert_eq!(read, BATCH_SIZE);
}

#[test]
fn relay_request_codec_stays_within_allocation_budget() {
    let requests: Vec<_> =
        (0..BATCH_SIZE as u64).map(|number| RelayRequest::Enqueue(message(number))).collect();
    let mut encoded = Vec::with_capacity(BATCH_SIZE);
    assert_max_allocations(256, "encoding 128 requests to shards", || {
        encoded.extend(requests.iter().map(|request| wire::encode_outgoing(request, 256)));
    });
    assert_max_allocations(384, "decoding 128 requests to shards", || {
        for bytes in &encoded {
            assert!(wire::decode::<RelayRequest>(&bytes[1..]).is_some());
        }
    });
}

#[test]
fn entry_replication_stays_within_allocation_budget() {
    let payload = batch(0).encode();
    let mut request = Bytes::new();
    assert_max_allocations(3, "encoding an append", || {
        request = allocations_tests::encode_append(GroupId(3), payload.clone())
    });
    let mut payloads = Vec::new();
    assert_max_allocations(2, "decoding an append", || {
        payloads = allocations_tests::decode_append(request)
    });
    assert_eq!(payloads, [payload]);
    assert_max_allocations(1, "writing a payload to the log and reading it back", || {
        allocations_tests::round_trip_log_payload(&payloads[0])
    });
}
