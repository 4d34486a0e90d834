//! Tests of the rules of a group, on one in-memory entity.

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{ChangeSet, EntityHandler as _, EntityMessage, OutboxMessage, TxnError, encode},
    model::{DeviceId, MessageId},
    storage::{NetworkId, StorageOwner},
};
use heliograph_mosa_wire::groups::{GroupCommit, GroupMessage, GroupSend, MAX_MESSAGE_BYTES};
use heliograph_testkit::TestEntity;

use super::{
    GroupHandler,
    batcher::batch_len,
    commit::{self, NewObject, PreparedCommit},
    expiry::GROUP_TTL_MS,
    group::{GroupError, MAX_GROUP_BYTES, MAX_SENDER_BYTES, NOTICE_REPEAT_MS, Retention},
    operations::{Action, Operation, Outcome, apply},
    read::{Page, read_log},
    rows::{self, HEAD_KEY, HeadRow, MEMBERS_KEY, Timer, UsageRow},
};

const GROUP_ID: &str = "0123456789abcdef";
const TTL_MS: u64 = 60_000;
const RETENTION: Retention =
    Retention { ttl: Duration::from_millis(TTL_MS), dedup_window: Duration::from_secs(10) };

fn device(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn owner(name: &str) -> StorageOwner {
    StorageOwner::device(NetworkId(name.len() as u64), &device(name))
}

fn operation(name: &str, action: Action) -> Operation {
    Operation { device: device(name), owner: owner(name), action }
}

fn messages(epoch: u64, ids: &[&str], bytes: usize) -> Action {
    let content = Bytes::from(vec![7; bytes]);
    let message =
        |id: &&str| GroupMessage { id: MessageId::new(id).unwrap(), content: content.clone() };
    Action::Send(GroupSend { epoch, messages: ids.iter().map(message).collect() })
}

struct Fixture {
    entity: TestEntity,
    retention: Retention,
    epoch: u64,
    commits: u32,
    /// The writes of the latest transaction.
    change: ChangeSet,
}

impl Fixture {
    /// Creates a group of Alice and `others`.
    fn new(others: &[&str]) -> Self {
        let entity = TestEntity::new(rows::group_entity(GROUP_ID).unwrap());
        let change = ChangeSet::default();
        let mut group = Self { entity, retention: RETENTION, epoch: 0, commits: 0, change };
        group.commit("alice", others, &[]).unwrap();
        group
    }

    fn commit(&mut self, sender: &str, add: &[&str], remove: &[&str]) -> Result<u64, GroupError> {
        self.commits += 1;
        let request = GroupCommit {
            id: MessageId::new(&self.commits.to_string()).unwrap(),
            epoch: self.epoch,
            commit: "commit".into(),
            add: add.iter().copied().map(device).collect(),
            remove: remove.iter().copied().map(device).collect(),
            revoke: false,
            welcome: None,
            group_info: None,
        };
        let prepared = PreparedCommit {
            sender: &device(sender),
            request: &request,
            invited: &request.add.iter().cloned().collect(),
            body: NewObject::Inline(vec![1; MAX_MESSAGE_BYTES].into()),
            group_info: Some(NewObject::Inline(vec![2; MAX_MESSAGE_BYTES].into())),
        };
        let ((committed, _), change) =
            self.entity.transact(|txn| commit::commit(txn, &prepared, self.retention))?;
        (self.epoch, self.change) = (committed.position, change);
        Ok(self.epoch)
    }

    fn batch(&mut self, operations: &[Operation]) -> Vec<Result<Outcome, GroupError>> {
        let operations: Vec<_> = operations.iter().collect();
        let (results, change) =
            self.entity.transact(|txn| apply(txn, &operations, self.retention)).unwrap();
        self.change = change;
        results
    }

    fn send(&mut self, sender: &str, id: &str) -> Result<u64, GroupError> {
        let send = operation(sender, messages(self.epoch, &[id], 10));
        self.batch(&[send]).remove(0).map(|outcome| outcome.positions[0])
    }

    fn rearm(&mut self, reader: &str, position: u64) {
        self.batch(&[operation(reader, Action::Rearm(position))]).remove(0).unwrap();
    }

    fn read(&mut self, reader: &str, after: u64) -> Result<Page, GroupError> {
        let read = self.entity.transact(|txn| read_log(txn, &device(reader), after, false));
        read.map(|(page, _)| page)
    }

    fn positions(&mut self, reader: &str) -> Vec<u64> {
        self.read(reader, 0).unwrap().entries.iter().map(|entry| entry.position).collect()
    }

    /// Returns the recipients of the latest transaction's notices.
    fn notified(&self) -> Vec<&str> {
        let recipients = self.change.outbox.iter().map(|message| match message {
            OutboxMessage::Mailbox(message) => message.recipient.as_str(),
            OutboxMessage::Entity(..) => panic!("a group sends only notices"),
        });
        recipients.collect()
    }

    /// Handles a timer's message after `delay_ms`, and returns the delay of the next sweep.
    fn fire(&mut self, delay_ms: u64, body: Bytes) -> Option<u64> {
        self.entity.now_ms += delay_ms;
        let message = EntityMessage::new(rows::group_entity(GROUP_ID).unwrap(), body);
        self.change = self.entity.transact(|txn| GroupHandler.on_message(txn, &message)).unwrap().1;
        let sweep = self.change.timers.iter().find(|timer| timer.name == rows::SWEEP_TIMER)?;
        sweep.schedule.as_ref().map(|(delay_ms, _)| *delay_ms)
    }

    fn sweep(&mut self, delay_ms: u64) -> Option<u64> {
        self.fire(delay_ms, encode(&Timer::Sweep))
    }

    fn set_stored_bytes(&mut self, sender: &str, of_sender: u64, stored_bytes: u64) {
        let head = HeadRow { stored_bytes, ..self.entity.get(HEAD_KEY).unwrap().unwrap() };
        let written = self.entity.transact(|txn| {
            txn.put(HEAD_KEY, &head);
            txn.put(rows::usage_key(&device(sender)), &UsageRow(of_sender));
            Ok::<_, TxnError>(())
        });
        written.unwrap();
    }
}

#[test]
fn member_gets_one_notice_until_it_reads_or_a_day_passes() {
    let mut group = Fixture::new(&["bob", "carol"]);
    assert_eq!(group.notified(), ["bob", "carol"]);
    let first = group.send("alice", "1").unwrap();
    assert!(group.notified().is_empty());
    assert!(group.read("bob", 0).unwrap().needs_rearm);
    group.rearm("bob", first);
    assert!(group.notified().is_empty() && !group.read("bob", 0).unwrap().needs_rearm);
    group.send("carol", "2").unwrap();
    assert_eq!(group.notified(), ["alice", "bob"]);
    group.entity.now_ms += NOTICE_REPEAT_MS;
    group.send("alice", "3").unwrap();
    assert_eq!(group.notified(), ["bob", "carol"]);
    group.commit("alice", &["bob"], &["carol"]).unwrap();
    assert_eq!(group.notified(), ["carol", "bob"], "added and removed devices always get a notice");
}

#[test]
fn entry_between_read_and_rearm_causes_exactly_one_notice() {
    let mut group = Fixture::new(&["bob"]);
    let read = group.read("bob", 0).unwrap().position;
    group.send("alice", "1").unwrap();
    let last = group.send("bob", "2").unwrap();
    group.rearm("bob", read);
    assert_eq!(group.notified(), ["bob"]);
    group.rearm("bob", read);
    assert!(group.change.is_empty(), "a repeated transaction should change nothing");
    group.send("bob", "3").unwrap();
    group.rearm("bob", last);
    assert!(group.notified().is_empty(), "a device's own entry should cause no notice");
}

#[test]
fn batch_charges_each_sender_and_survives_rejected_operations() {
    let mut group = Fixture::new(&["bob"]);
    let epoch = group.epoch;
    let results = group.batch(&[
        operation("alice", messages(epoch, &["1", "2"], 10)),
        operation("mallory", messages(epoch, &["1"], 10)),
        operation("bob", messages(epoch - 1, &["stale"], 10)),
        operation("bob", messages(epoch, &["1"], 10)),
        operation("alice", messages(epoch, &["2", "3"], 10)),
    ]);
    let positions: Vec<_> = results.into_iter().map(|result| Ok(result?.positions)).collect();
    let accepted = |offsets: &[u64]| Ok(offsets.iter().map(|offset| epoch + offset).collect());
    let (stranger, stale) = (Err(GroupError::NotAMember), Err(GroupError::StaleEpoch));
    assert_eq!(positions, [accepted(&[1, 2]), stranger, stale, accepted(&[3]), accepted(&[2, 4])]);
    let ChangeSet { owner: batch_owner, row_owners, message_owners, rows, .. } = &group.change;
    assert_eq!(*batch_owner, None);
    assert_eq!(row_owners[&rows::entry_key(epoch + 2)], owner("alice"));
    assert_eq!(row_owners[&rows::entry_key(epoch + 3)], owner("bob"));
    assert_eq!((group.notified(), message_owners[&0]), (vec!["alice"], owner("bob")));
    assert!(rows.iter().all(|(key, _)| key != MEMBERS_KEY));
}

#[test]
#[ignore = "slow"]
fn largest_transactions_of_a_full_group_are_within_the_limits() {
    let names: Vec<_> = (0..511).map(|number| format!("{number:0128}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let (first, second) = (&names[..255], &names[255..510]);
    let mut group = Fixture::new(first);
    assert_eq!(group.commit("alice", &names[510..], &[]), Err(GroupError::Full));
    group.commit("alice", second, first).unwrap();
    assert_eq!(group.notified().len(), 510);
    group.entity.now_ms += NOTICE_REPEAT_MS;
    let send = |name: &&str| operation(name, messages(group.epoch, &[name], 1638));
    let mut operations: Vec<_> = second.iter().map(send).collect();
    operations.insert(0, operation(first[0], Action::Leave));
    operations.insert(0, operation(second[254], Action::Leave));
    let len = batch_len(operations.iter());
    assert!(group.batch(&operations[..len]).iter().all(Result::is_ok));
    assert_eq!((len, group.notified().len()), (162, 255));
}

#[test]
fn device_that_is_added_again_keeps_its_start() {
    let mut group = Fixture::new(&[]);
    let added = group.commit("alice", &["bob"], &[]).unwrap();
    let removed = group.commit("alice", &[], &["bob"]).unwrap();
    let missed = group.send("alice", "1").unwrap();
    assert_eq!(group.positions("bob"), [added, removed]);
    let again = group.commit("alice", &["bob"], &[]).unwrap();
    assert_eq!(group.positions("bob"), [added, removed, missed, again]);
}

#[test]
fn full_quotas_stop_neither_other_members_nor_removals() {
    let mut group = Fixture::new(&["bob", "carol", "mallory"]);
    group.set_stored_bytes("mallory", MAX_SENDER_BYTES, MAX_SENDER_BYTES);
    assert_eq!(group.send("mallory", "1"), Err(GroupError::QuotaExceeded));
    assert_eq!(group.commit("mallory", &["eve"], &["bob"]), Err(GroupError::QuotaExceeded));
    assert_eq!(group.commit("mallory", &[], &["nobody"]), Err(GroupError::QuotaExceeded));
    group.commit("alice", &["dave"], &[]).unwrap();

    group.set_stored_bytes("alice", MAX_SENDER_BYTES / 2, MAX_GROUP_BYTES + 1);
    assert_eq!(group.send("alice", "1"), Err(GroupError::QuotaExceeded));
    assert_eq!(group.commit("bob", &["eve"], &[]), Err(GroupError::QuotaExceeded));
    group.send("bob", "1").unwrap();
    group.commit("bob", &[], &[]).unwrap();
    group.commit("alice", &[], &["mallory"]).unwrap();
}

#[test]
fn entries_and_then_the_group_expire_without_leaving_rows() {
    let mut group = Fixture::new(&["bob", "carol"]);
    assert_eq!(group.change.timers[0].schedule.as_ref().unwrap().0, TTL_MS);
    group.commit("alice", &[], &["carol"]).unwrap();
    let ids: Vec<_> = (0..448).map(|number| number.to_string()).collect();
    for ids in ids.iter().map(String::as_str).collect::<Vec<_>>().chunks(64) {
        group.batch(&[operation("bob", messages(group.epoch, ids, 1))]);
    }
    group.entity.now_ms += 5000;
    group.batch(&[operation("bob", Action::ShareFile("file".into()))]);
    let last = group.send("alice", "last").unwrap();
    assert_eq!(group.sweep(TTL_MS - 5000), Some(0), "one sweep should not delete everything");
    assert_eq!(group.sweep(0), Some(5000));
    assert_eq!(group.positions("bob"), [last]);
    assert_eq!(group.read("carol", 0), Err(GroupError::NotAMember));
    assert_eq!(group.sweep(5000), Some(GROUP_TTL_MS - TTL_MS));
    let page = group.read("bob", 0).unwrap();
    assert_eq!((page.entries.len(), page.more, page.position), (0, false, last));

    assert_eq!(group.sweep(GROUP_TTL_MS - TTL_MS), None);
    assert!(group.entity.is_empty());
    assert_eq!(group.send("bob", "late"), Err(GroupError::NotFound));
    group.epoch = 0;
    assert!(group.commit("bob", &[], &[]).unwrap() > last);
}

#[test]
fn retry_is_recognized_after_a_short_lived_entry_has_expired() {
    let mut group = Fixture::new(&[]);
    group.retention.dedup_window = Duration::from_millis(3 * TTL_MS);
    let position = group.send("alice", "1").unwrap();
    group.sweep(TTL_MS);
    let forget = group.change.timers.iter().find(|timer| timer.name != rows::SWEEP_TIMER);
    let (delay_ms, body) = forget.unwrap().schedule.clone().unwrap();
    assert_eq!((delay_ms, group.positions("alice")), (2 * TTL_MS, vec![]));
    assert_eq!(group.send("alice", "1"), Ok(position));
    group.fire(delay_ms, body);
    assert_eq!(group.send("alice", "1"), Ok(position + 1));
    assert_eq!(group.change.timers.len(), 1, "an entry in an empty log should schedule a sweep");
}

#[test]
fn positions_do_not_repeat_after_a_restore() {
    let mut group = Fixture::new(&["bob"]);
    let backup = group.entity.clone();
    let lost = group.send("alice", "lost").unwrap();
    group.entity = backup;
    group.entity.epoch = group.entity.epoch.next(group.entity.now_ms + 1);
    assert!(group.read("bob", lost).unwrap().entries.is_empty());
    let position = group.send("alice", "new").unwrap();
    let entries = group.read("bob", lost).unwrap().entries;
    assert_eq!((entries[0].position, entries[0].previous), (position, group.epoch));
}
