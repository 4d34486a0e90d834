//! The bytes of the wire: a change here is a change of protocol.

use heliograph_contracts::{
    Accepts, ContactState,
    entities::{EntityId, EntityKind, Once, Sum, Timer, Verdict, index},
};

use super::*;
use crate::{
    Fence,
    delivery::sums::ShardSums,
    machine::{
        self, ContactsChange, EntityChange, EntityOutcome, Origin, RecoveryHash, Release, Removal,
        Rules, SetRecovery, Tally, Turn,
    },
    model::MessageId,
};

fn mailbox() -> MailboxKey {
    MailboxKey([0xab; 16])
}

fn message() -> Arc<Message> {
    Arc::new(Message {
        seq: 300,
        priority: Priority::High,
        sender: DeviceId::new("s").unwrap(),
        message_id: MessageId::new("m").unwrap(),
        accepted_ms: 1,
        expires_ms: 2,
        content: Bytes::from_static(&[0xc0, 0x01]),
        blob: None,
    })
}

pub(crate) fn rotate() -> machine::Rotate {
    machine::Rotate { mailbox: mailbox(), before: 1, key_id: 2, key_hash: [3; 32] }
}

pub(crate) fn recovery() -> [RecoveryCommand; 2] {
    let (code, right) = ([1; 32], RecoveryHash::Code([2; 32]));
    [
        RecoveryCommand::Set(SetRecovery { mailbox: mailbox(), code, right }),
        RecoveryCommand::Use { code, register: register() },
    ]
}

/// A device's side of a link, and what ends it.
pub(crate) fn links() -> [LinkCommand; 2] {
    let link = LinkRow {
        id: 1,
        device: DeviceId::new("d").unwrap(),
        mailbox: mailbox(),
        shard: Some(ShardId(2)),
        preface: "for d".into(),
        told: "keys".into(),
    };
    [
        LinkCommand::Add { mailbox: mailbox(), public_key: [1; 32], link },
        LinkCommand::Remove { mailbox: mailbox(), id: 1 },
    ]
}

pub(crate) fn enqueue() -> Enqueue {
    Enqueue {
        mailbox: mailbox(),
        sender: DeviceId::new("s").unwrap(),
        message_id: MessageId::new("m").unwrap(),
        priority: Priority::Normal,
        ttl_ms: 5,
        fingerprint: 6,
        sender_fingerprint: 7,
        content_fingerprint: 8,
        content: Bytes::from_static(&[0xc0, 0x01]),
        turn: Turn::new(9, Some((1 << 100, 8))),
        blob: None,
        origin: Origin::Untold,
        receipt: None,
    }
}

pub(crate) fn register() -> Register {
    Register {
        mailbox: mailbox(),
        device: DeviceId::new("d").unwrap(),
        public_key: [1; 32],
        signed: true,
        key_id: 2,
        key_hash: [3; 32],
        rules: Rules::Former,
        clears: false,
    }
}

pub(crate) fn entity() -> EntityPlace {
    EntityPlace { slot: Slot(1), id: EntityId::new(EntityKind(2), "e").unwrap() }
}

/// A change with one of everything.
pub(crate) fn entity_command() -> EntityCommand {
    let (to, from, body) = (entity(), entity().id, Bytes::from_static(b"body"));
    let indexing = index::Indexing {
        keys: vec![("key".into(), true)],
        news: Some("news".into()),
        more_news: Vec::new(),
    };
    EntityCommand::Change(EntityChange {
        entity: entity(),
        cause: Cause::Message(3),
        answer: Some("answer".into()),
        read: Some(4),
        rows: vec![("put".into(), Some("value".into())), ("deleted".into(), None)],
        sums: vec![Sum { key: "sum".into(), by: -5, min: 0, max: 6 }],
        timers: vec![Timer { name: "timer".into(), set: Some((7, "message".into())) }],
        parcels: vec![
            (Some(ShardId(8)), machine::Parcel::Entity { to, from, body }),
            (None, machine::Parcel::Mailbox(enqueue())),
        ],
        blobs: Vec::new(),
        index: Some(Box::new((entity(), indexing))),
    })
}

pub(crate) fn requests() -> Vec<RelayRequest> {
    let subscribe = SubscribeEntry {
        number: 1,
        generation: 2,
        mailbox: mailbox(),
        key_id: 3,
        connected_ms: 4,
        window: Window { messages: 5, bytes: 6 },
        in_flight: vec![(Priority::Low, 7, 8)],
        delivered: vec![(Priority::Normal, 9)],
        unconfirmed: vec![(Priority::Urgent, 10)],
    };
    let update = UpdateEntry {
        number: 1,
        generation: 2,
        written: vec![(Priority::Low, 3)],
        acked: vec![(Priority::Low, 4)],
        retained: Vec::new(),
    };
    let id = AckItem::Id(MessageId::new("m").unwrap());
    let register = register();
    let mut requests = vec![
        RelayRequest::Enqueue(enqueue()),
        RelayRequest::Acknowledge {
            mailbox: mailbox(),
            items: vec![id, AckItem::Seq(Priority::High, 2)],
        },
        RelayRequest::Receive { mailbox: mailbox(), limit: 1, wait_ms: 2, after: None },
        RelayRequest::Register(register),
        RelayRequest::Authenticate { boot: 1, slot: Slot(2), key_id: 3 },
        RelayRequest::Revoke { mailbox: mailbox(), key_id: Some(1) },
        RelayRequest::Locate { mailbox: mailbox() },
        RelayRequest::Subscribe { boot: 1, shard: ShardId(2), entries: vec![subscribe] },
        RelayRequest::Update { shard: ShardId(1), entries: vec![update], ended: vec![2] },
        RelayRequest::Renew { lease: 1, shards: vec![(ShardId(2), 3)], received: vec![(4, 5)] },
        RelayRequest::DropKeys { mailbox: mailbox(), key_id: None },
        RelayRequest::ReadEntity {
            entity: entity(),
            wants: vec![Want::range("a", "b", 3)],
            turn: Some(Cause::Once(Once([1; 16]))),
        },
        RelayRequest::Entities { shard: ShardId(1), command: Box::new(entity_command()) },
        RelayRequest::Watch {
            shard: ShardId(1),
            step: WatchStep {
                lease: 2,
                is_first: true,
                heard: 3,
                added: vec![entity()],
                removed: vec![],
                waits: false,
            },
        },
        RelayRequest::Release(Release {
            mailbox: mailbox(),
            device: DeviceId::new("d").unwrap(),
            public_key: [1; 32],
            since_ms: 2,
            clears: false,
        }),
    ];
    requests.extend(of_senders());
    requests
}

/// What came with senders that are told apart.
fn of_senders() -> Vec<RelayRequest> {
    vec![
        RelayRequest::Enqueue(Enqueue { origin: Origin::Newcomer, ..enqueue() }),
        RelayRequest::Enqueue(Enqueue {
            receipt: Some(Box::new(machine::Receipt {
                to: Some(ShardId(2)),
                letter: enqueue(),
                expired: Bytes::from_static(b"expired"),
            })),
            ..enqueue()
        }),
        RelayRequest::Contacts(Contacts {
            key_id: None,
            mailbox: mailbox(),
            change: ContactsChange::Accept(Accepts::Known, 1),
        }),
        RelayRequest::Contacts(Contacts {
            key_id: None,
            mailbox: mailbox(),
            change: ContactsChange::Set(1, Some(ContactState::Blocked)),
        }),
        RelayRequest::RereadKeys { mailbox: mailbox() },
        RelayRequest::LocateFor { mailbox: mailbox(), sender: 1 },
        RelayRequest::Fate(Box::new(FateRequest {
            mailbox: mailbox(),
            sender: DeviceId::new("s").unwrap(),
            sender_fingerprint: 1,
            fingerprint: 2,
            cancels: true,
        })),
        RelayRequest::Ban(Box::new(Ban {
            mailbox: mailbox(),
            device: DeviceId::new("d").unwrap(),
            is_banned: true,
        })),
        RelayRequest::Rotate(Box::new(rotate())),
        RelayRequest::DropFrom {
            shard: ShardId(1),
            sender: DeviceId::new("s").unwrap(),
            from: Slot(7),
        },
        RelayRequest::Devices { from: mailbox(), is_single: false },
        RelayRequest::Contact { mailbox: mailbox(), of: 1 },
        RelayRequest::Recovery(recovery()[0].clone().into()),
        RelayRequest::Link(links()[0].clone().into()),
        RelayRequest::Links { mailbox: mailbox() },
        RelayRequest::Deposit(Box::new(Deposit {
            mailbox: mailbox(),
            sender: 1,
            sender_fingerprint: 2,
            origin: Origin::Newcomer,
            bytes: 3,
        })),
        RelayRequest::Stored { shard: ShardId(1), senders: vec![2] },
    ]
}

pub(crate) fn answers() -> Vec<RelayAnswer> {
    let device = DeviceId::new("d").unwrap();
    let key = KeyRecord { device, mailbox: mailbox(), hash: [1; 32], sender: None };
    let sender = Some(SenderRecord { registered_ms: 1, notes_contacts: true });
    let known = KeyRecord { sender, ..key.clone() };
    let facts = DeviceFacts {
        device: DeviceId::new("d").unwrap(),
        pseudonym: "p".to_owned(),
        registered_ms: 1,
        api_keys: 2,
        is_unused: true,
        is_banned: false,
        is_connected: true,
        messages: 3,
        bytes: 4,
        is_woken: false,
    };
    let [LinkCommand::Add { link, .. }, _] = links() else { unreachable!("it is one") };
    vec![
        RelayAnswer::Failed(Failure::NotLeader { leader: Some((NodeId(1), 2)) }),
        RelayAnswer::Failed(Failure::NotActing),
        RelayAnswer::Done(Outcome::Enqueued { seq: 1, accepted_ms: 2, duplicate: false }),
        RelayAnswer::Messages(vec![message()]),
        RelayAnswer::Key { lease: Some(1), term: 2, key: Some(key) },
        RelayAnswer::Revoked,
        RelayAnswer::Nodes(vec![NodeId(1)]),
        RelayAnswer::Subscribed {
            lease: 1,
            term: 2,
            results: vec![SubscribeResult::Subscribed, SubscribeResult::Revoked],
        },
        RelayAnswer::Updated(vec![UpdateResult::Confirmed, UpdateResult::Unknown]),
        RelayAnswer::Renewed { gone: vec![ShardId(1)], behind: vec![(2, 3)] },
        RelayAnswer::UnknownLease,
        RelayAnswer::View(View {
            offsets: Default::default(),
            version: 1,
            now_ms: 2,
            told: vec![Want::range("a", "b", 3)],
            rows: vec![("a".into(), "value".into())],
        }),
        RelayAnswer::Done(Outcome::Entities(EntityOutcome::Change(Verdict::Known(None)))),
        RelayAnswer::Changed(Changes { upto: 1, entities: vec![entity()] }),
        RelayAnswer::Key { lease: Some(1), term: 2, key: Some(known) },
        RelayAnswer::Located { nodes: vec![NodeId(1)], is_told: true },
        RelayAnswer::Fate(Some(Fate::Delivered)),
        RelayAnswer::Done(Outcome::NotAccepted),
        RelayAnswer::Dropped(1, Some(Slot(7))),
        RelayAnswer::Devices { devices: vec![facts], next: Some(mailbox()) },
        RelayAnswer::Contact(Accepts::Known, Some(ContactState::Blocked)),
        RelayAnswer::Done(Outcome::Recovered { key_ids: vec![1] }),
        RelayAnswer::Links(vec![link]),
        RelayAnswer::MayKeep(1),
        RelayAnswer::Stored(vec![Tally { messages: 1, bytes: 2 }]),
    ]
}

pub(crate) fn notices() -> Vec<RelayNotice> {
    let fence = Fence { shard: ShardId(1), term: 2 };
    let deliver = |parcel| {
        let (number, generation, delivery_no) = (3, 4, 5);
        RelayNotice::Deliver(Deliver { number, generation, delivery_no, fence, parcel })
    };
    let skipped =
        Parcel::Skipped { priority: Priority::Low, from: 1, to: 2, reason: Removal::Expired };
    vec![
        deliver(Parcel::Messages(vec![message()])),
        deliver(skipped),
        RelayNotice::Gone { subscriptions: vec![(1, 2)] },
        RelayNotice::Dropped { number: 1, generation: 2 },
        RelayNotice::Live { mailbox: mailbox(), payload: Bytes::from_static(&[1]) },
        RelayNotice::LiveGone { mailbox: mailbox() },
        RelayNotice::Orphaned { number: 1 },
        RelayNotice::Sums(ShardSums {
            shard: ShardId(1),
            term: 2,
            senders: vec![(3, Tally { messages: 40, bytes: 5_000 })],
            newcomers_mib: 6,
        }),
    ]
}

#[test]
fn everything_reads_back() {
    for request in requests() {
        let bytes = encode_outgoing(&request, 0);
        assert_eq!(bytes[0], 2, "the envelope");
        assert_eq!(decode(&bytes[1..]), Some(request));
    }
    for answer in answers() {
        assert_eq!(decode(&encode_answer(&answer)), Some(answer));
    }
    for notice in notices() {
        assert_eq!(decode(&encode_outgoing(&notice, 0)[1..]), Some(notice));
    }
}

#[test]
fn bytes_of_another_version_and_broken_ones_are_not_read() {
    let mut bytes = encode_outgoing(&RelayRequest::Locate { mailbox: mailbox() }, 0)[1..].to_vec();
    assert_eq!(decode::<RelayRequest>(&[]), None);
    for end in 1..bytes.len() {
        assert_eq!(decode::<RelayRequest>(&bytes[..end]), None);
    }
    bytes[0] = 2;
    assert_eq!(decode::<RelayRequest>(&bytes), None);
}

#[test]
fn a_large_content_costs_no_more_than_its_bytes() {
    let content = Bytes::from(vec![0xff; 60_000]);
    let request = RelayRequest::Enqueue(Enqueue { content, ..enqueue() });
    assert!(encode_outgoing(&request, 60_000).len() < 60_100);
}
