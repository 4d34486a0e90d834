//! Checks which rows commands and queries read, and that their number does not grow with the data.

use std::{cell::RefCell, collections::BTreeSet};

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    ChangeCause, EntityId, EntityKind, IdempotencyKey, TimerUpdate,
};
use heliograph_storage::{self as storage, MemoryRows, RowsRead, RowsWrite};

use super::ShardStateMachine;
use crate::{
    machine::{
        Command, CommandBatch, CommandOutcome, Enqueue, EntityAddress, EntityChange, EntityCommand,
        LedgerAccount, MessageOrigin, Register, RoutedMessage, RowKind, ShardConfig, entities,
        queries, row_kind,
        rows::layout,
        sender_hash,
        test_support::{NETWORK, TestShard, mailbox, message, payer, register},
    },
    model::{DeviceId, MailboxKey, Priority, ShardId, Slot},
};

/// Rows that record their reads. Like a store between two checkpoints, they keep deleted keys,
/// which a scan has to skip.
struct RecordingRows {
    rows: MemoryRows,
    deleted: BTreeSet<Vec<u8>>,
    /// The keys that were looked up, or that a scan returned or skipped.
    reads: RefCell<Vec<Vec<u8>>>,
}

impl RowsRead for RecordingRows {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        self.reads.borrow_mut().push(key.to_vec());
        self.rows.get(key)
    }

    fn scan(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, storage::Error> {
        let rows = self.rows.scan(from, to, limit)?;
        let end = rows.last().filter(|_| rows.len() == limit).map_or(to, |(key, _)| &key[..]);
        let skipped = self.deleted.range(from.to_vec()..).take_while(|key| &key[..] < end);
        let returned = rows.iter().map(|(key, _)| key.to_vec());
        self.reads.borrow_mut().extend(skipped.cloned().chain(returned));
        Ok(rows)
    }
}

impl RowsWrite for RecordingRows {
    fn put(&mut self, key: &[u8], value: Bytes) {
        self.rows.put(key, value);
    }

    fn put_new(&mut self, key: &[u8], value: Bytes) {
        self.rows.put_new(key, value);
    }

    fn delete(&mut self, key: &[u8]) {
        self.deleted.insert(key.to_vec());
        self.rows.delete(key);
    }

    fn take(&mut self, key: &[u8]) -> Result<Option<Bytes>, storage::Error> {
        let value = self.get(key)?;
        self.delete(key);
        Ok(value)
    }
}

/// A shard that has just started, so that all of its data is in the rows.
struct ColdShard {
    machine: ShardStateMachine,
    rows: RecordingRows,
}

impl ColdShard {
    fn after(commands: impl IntoIterator<Item = Command>) -> Self {
        let mut shard = TestShard::new(ShardConfig::default());
        for (time_ms, command) in (0..).zip(commands) {
            shard.apply(time_ms, vec![command]);
        }
        shard.reload();
        let (deleted, reads) = Default::default();
        Self { machine: shard.machine, rows: RecordingRows { rows: shard.rows, deleted, reads } }
    }

    /// Checks and applies a command as a leader does.
    fn apply(&mut self, time_ms: u64, command: Command) -> CommandOutcome {
        self.machine.precheck(&self.rows, time_ms, [&command].into_iter()).unwrap();
        let batch = CommandBatch { time_ms, commands: vec![command] };
        self.machine.apply(&mut self.rows, &batch).unwrap().outcomes.remove(0)
    }

    fn take_reads(&self) -> BTreeSet<Vec<u8>> {
        self.rows.reads.take().into_iter().collect()
    }

    /// Returns the keys that a node would prefetch for `command`.
    fn hints(&self, time_ms: u64, command: &Command) -> BTreeSet<Vec<u8>> {
        let (machine, rows, mut keys) = (&self.machine, &self.rows.rows, BTreeSet::new());
        machine.rows_to_read(command, &mut |key| keys.extend([key.to_vec()]));
        if let Command::Expire { limit } = *command {
            let mut visit = |key: &[u8]| keys.extend([key.to_vec()]);
            machine.rows_to_expire(rows, time_ms, limit, &mut visit).unwrap();
        }
        for key in keys.clone() {
            let Some(value) = rows.get(&key).unwrap() else { continue };
            machine.rows_to_read_next(&key, &value, &mut |key| keys.extend([key.to_vec()]));
        }
        keys
    }
}

/// Returns one of many mailboxes in the first slot.
fn neighbor(number: u64) -> MailboxKey {
    MailboxKey(u128::from(number).to_be_bytes())
}

fn send(mailbox: MailboxKey, id: u64) -> Command {
    Command::Enqueue(Enqueue {
        mailbox,
        origin: MessageOrigin::EstablishedDevice,
        payer: payer("alice"),
        ..message(0, "alice", &id.to_string(), "text")
    })
}

fn set_timer(number: u64) -> Command {
    let id = EntityId::new(EntityKind(1), &number.to_string()).unwrap();
    let timer = TimerUpdate { name: "t".into(), schedule: Some((1_000_000, "due".into())) };
    Command::Entities(Box::new(EntityCommand::Change(EntityChange {
        entity: EntityAddress { slot: Slot(0), id },
        cause: ChangeCause::Request(IdempotencyKey([1; 16])),
        response: Some(Bytes::new()),
        read_version: None,
        rows: vec![("row".into(), Some("value".into()))],
        increments: Vec::new(),
        timers: vec![timer],
        messages: Vec::new(),
        blobs: Vec::new(),
        index: None,
        payer: payer("alice"),
        row_payers: Default::default(),
        forgotten_requests: Vec::new(),
        ignores_quota: false,
    })))
}

#[test]
fn send_reads_the_mailbox_and_one_usage_row_each_for_user_and_network() {
    let (mut shard, command) = (ColdShard::after([]), send(mailbox(1), 1));
    let expected = BTreeSet::from([
        layout::mailbox(&mailbox(1)).to_vec(),
        layout::usage(LedgerAccount::user(sender_hash("alice")), false).to_vec(),
        layout::usage(LedgerAccount::network(NETWORK), false).to_vec(),
    ]);
    assert_eq!(shard.hints(0, &command), expected);
    shard.apply(0, command);
    assert_eq!(shard.take_reads(), expected);
    let acknowledge =
        Command::Acknowledge { mailbox: mailbox(1), items: vec![(Priority::Normal, 1)] };
    for cached in [send(mailbox(1), 2), acknowledge] {
        assert_eq!(shard.hints(0, &cached), BTreeSet::new());
    }
}

#[test]
fn hints_name_exactly_the_rows_that_an_acknowledgement_reads() {
    let mut shard = ColdShard::after((1..9).map(|id| send(mailbox(1), id)));
    let items = vec![(Priority::Normal, 2), (Priority::Normal, 3)];
    let command = Command::Acknowledge { mailbox: mailbox(1), items };
    let hints = shard.hints(0, &command);
    assert_eq!(shard.apply(0, command), CommandOutcome::Acknowledged { count: 2 });
    assert_eq!((hints.len(), shard.take_reads()), (5, hints));
}

#[test]
fn hints_cover_all_reads_except_shared_rows_and_neighbors_of_hinted_rows() {
    let registration = Register { network: Some(NETWORK), ..register(2, 1, 1) };
    for command in [Command::Expire { limit: 9 }, Command::Register(registration), set_timer(1)] {
        let mut shard = ColdShard::after([send(mailbox(1), 1)]);
        let hints = shard.hints(1 << 30, &command);
        shard.apply(1 << 30, command);
        let mailboxes: Vec<_> = hints.iter().filter_map(|key| layout::parse_mailbox(key)).collect();
        for key in shard.take_reads().difference(&hints) {
            let is_shared = key.starts_with(&[0xff; 2]) && layout::parse_account(key).is_none();
            let is_neighbor = layout::parse_mailbox(key).is_some_and(|it| mailboxes.contains(&it));
            assert!(is_shared || is_neighbor, "{key:02x?}");
        }
    }
}

#[test]
fn poll_of_empty_mailbox_reads_only_the_mailbox_row() {
    let mut shard = ColdShard::after([send(mailbox(1), 1)]);
    let items = vec![(Priority::Normal, 1)];
    shard.apply(0, Command::Acknowledge { mailbox: mailbox(1), items });
    shard.machine.flush(&mut shard.rows).unwrap();
    shard.take_reads();
    let found = queries::pending_messages(&shard.rows, &mailbox(1), None, 9, 999, 0).unwrap();
    assert!(found.is_empty() && !queries::has_messages(&shard.rows, &mailbox(1)).unwrap());
    assert_eq!(shard.take_reads(), BTreeSet::from([layout::mailbox(&mailbox(1)).to_vec()]));
}

#[test]
fn scans_over_devices_and_mailboxes_read_no_messages() {
    let reads = [2, 20].map(|messages| {
        // The even mailboxes have a device, and the first 6 mailboxes have messages.
        let devices = (0..5).map(|id| Register { mailbox: neighbor(2 * id), ..register(0, 1, id) });
        let sends = (0..6 * messages).map(|id| send(neighbor(id % 6), id));
        let mut shard = ColdShard::after(devices.map(Command::Register).chain(sends));
        shard.apply(0, send(neighbor(7), 999));
        shard.take_reads();
        let rows = shard.machine.merged_rows(&shard.rows);
        let accounts = queries::sender_accounts(&[DeviceId::new("alice").unwrap()]);
        let devices = queries::list_devices(&rows, &neighbor(1), 3).unwrap();
        assert!(devices.iter().map(|(mailbox, _)| *mailbox).eq([2, 4, 6].map(neighbor)));
        let found = queries::mailboxes_with_senders(&rows, Slot(0), &accounts).unwrap();
        assert_eq!(found, [0, 1, 2, 3, 4, 5, 7].map(neighbor));
        let reads = shard.rows.reads.take();
        assert!(reads.iter().all(|key| row_kind(key) != Some(RowKind::Message)));
        reads.len()
    });
    assert_eq!(reads[0], reads[1]);
}

#[test]
fn mass_expiry_reads_the_same_number_of_rows_per_command_at_any_size() {
    let most_reads = [50, 500].map(|count| {
        let mut shard =
            ColdShard::after((0..count).flat_map(|id| [send(neighbor(id), id), set_timer(id)]));
        let reads = (0..count).map(|_| {
            shard.machine.next_expiry(&shard.rows, 1 << 30).unwrap();
            shard.apply(1 << 30, Command::Expire { limit: 5 });
            shard.rows.reads.take().len()
        });
        let most_reads = reads.max().unwrap();
        assert_eq!(shard.machine.next_expiry(&shard.rows, u64::MAX).unwrap(), None);
        most_reads
    });
    assert!(most_reads[1] <= most_reads[0] + 2, "{most_reads:?}");
}

#[test]
fn long_outbox_drains_without_reading_deleted_rows() {
    let (mut shard, to) = (ColdShard::after([]), ShardId(1));
    for _ in 0..100 {
        let routed = RoutedMessage::Mailbox(message(1, "alice", "id", "text"));
        entities::route(&mut shard.rows, &mut shard.machine.ledger, Some(to), &routed).unwrap();
    }
    for last_seq in (10..=100).step_by(10) {
        let next = entities::queries::next_outbox_shard(&shard.rows, ShardId(0)).unwrap();
        let batch = entities::queries::outbox_batch(&shard.rows, to, 10, 1 << 20).unwrap();
        assert_eq!((next, batch.first_seq), (Some(to), last_seq - 9));
        let deleted = shard.rows.deleted.clone();
        let truncate = EntityCommand::TruncateOutbox { to, last_seq };
        shard.apply(0, Command::Entities(Box::new(truncate)));
        assert!(shard.take_reads().is_disjoint(&deleted));
    }
    assert_eq!(entities::queries::outbox_len(&shard.rows, to).unwrap(), 0);
}
