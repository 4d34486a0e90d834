//! The bytes of the wire: a change here is a change of protocol.

use heliograph_contracts::{
    AcceptPolicy, ContactState,
    entities::{
        CommitOutcome, EntityId, EntityKind, IdempotencyKey, Increment, TimerUpdate, index,
    },
};

use super::*;
use crate::{
    Fence,
    delivery::sums::ShardUsageReport,
    machine::{
        self, ContactsChange, EntityChange, EntityOutcome, MessageOrigin, RecoveryProofHash,
        RegistrationRules, ReleaseDevice, RemovalReason, SendOrder, SetRecoveryCode, UsageTotals,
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

pub(crate) fn rotate() -> machine::RotateKey {
    machine::RotateKey { mailbox: mailbox(), old_key_id: 1, key_id: 2, key_hash: [3; 32] }
}

pub(crate) fn recovery() -> [RecoveryCommand; 2] {
    let (code, proof) = ([1; 32], RecoveryProofHash::Code([2; 32]));
    [
        RecoveryCommand::Set(SetRecoveryCode { mailbox: mailbox(), code, proof }),
        RecoveryCommand::Redeem { code, register: register() },
    ]
}

/// A device's side of a link, and what ends it.
pub(crate) fn links() -> [LinkCommand; 2] {
    let link = LinkRow {
        id: 1,
        device: DeviceId::new("d").unwrap(),
        mailbox: mailbox(),
        shard: Some(ShardId(2)),
        content_prefix: "for d".into(),
        peer_data: "keys".into(),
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
        order: SendOrder::new(9, Some((1 << 100, 8))),
        blob: None,
        origin: MessageOrigin::Unspecified,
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
        policy: RegistrationRules::Legacy,
        clears_contacts: false,
    }
}

pub(crate) fn entity() -> EntityAddress {
    EntityAddress { slot: Slot(1), id: EntityId::new(EntityKind(2), "e").unwrap() }
}

/// A change with one of everything.
pub(crate) fn entity_command() -> EntityCommand {
    let (to, from, body) = (entity(), entity().id, Bytes::from_static(b"body"));
    let indexing = index::IndexUpdate {
        keys: vec![("key".into(), true)],
        feed_payload: Some("news".into()),
        extra_feed_payloads: Vec::new(),
    };
    EntityCommand::Change(EntityChange {
        entity: entity(),
        cause: ChangeCause::Message(3),
        response: Some("answer".into()),
        read_version: Some(4),
        rows: vec![("put".into(), Some("value".into())), ("deleted".into(), None)],
        increments: vec![Increment { key: "sum".into(), delta: -5, min: 0, max: 6 }],
        timers: vec![TimerUpdate { name: "timer".into(), schedule: Some((7, "message".into())) }],
        messages: vec![
            (Some(ShardId(8)), machine::RoutedMessage::Entity { to, from, body }),
            (None, machine::RoutedMessage::Mailbox(enqueue())),
        ],
        blobs: Vec::new(),
        index: Some(Box::new((entity(), indexing))),
    })
}

pub(crate) fn requests() -> Vec<RelayRequest> {
    let subscribe = SubscribeEntry {
        session_id: 1,
        generation: 2,
        mailbox: mailbox(),
        key_id: 3,
        connected_ms: 4,
        window: DeliveryWindow { messages: 5, bytes: 6 },
        in_flight: vec![(Priority::Low, 7, 8)],
        delivered: vec![(Priority::Normal, 9)],
        unconfirmed: vec![(Priority::Urgent, 10)],
    };
    let update = UpdateEntry {
        session_id: 1,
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
        RelayRequest::Authenticate { boot_id: 1, slot: Slot(2), key_id: 3 },
        RelayRequest::Revoke { mailbox: mailbox(), key_id: Some(1) },
        RelayRequest::Locate { mailbox: mailbox() },
        RelayRequest::Subscribe { boot_id: 1, shard: ShardId(2), entries: vec![subscribe] },
        RelayRequest::Update { shard: ShardId(1), entries: vec![update], closed: vec![2] },
        RelayRequest::Renew { lease: 1, shards: vec![(ShardId(2), 3)], received: vec![(4, 5)] },
        RelayRequest::DropKeys { mailbox: mailbox(), key_id: None },
        RelayRequest::ReadEntity {
            entity: entity(),
            ranges: vec![RowRange::new("a", "b", 3)],
            lock_for: Some(ChangeCause::Request(IdempotencyKey([1; 16]))),
        },
        RelayRequest::Entities { shard: ShardId(1), command: Box::new(entity_command()) },
        RelayRequest::Watch {
            shard: ShardId(1),
            request: WatchRequest {
                lease: 2,
                is_first: true,
                acked_seq: 3,
                added: vec![entity()],
                removed: vec![],
                long_poll: false,
            },
        },
        RelayRequest::Release(ReleaseDevice {
            mailbox: mailbox(),
            device: DeviceId::new("d").unwrap(),
            public_key: [1; 32],
            requested_ms: 2,
            clears_contacts: false,
        }),
    ];
    requests.extend(sender_feature_requests());
    requests
}

/// What came with senders that are told apart.
fn sender_feature_requests() -> Vec<RelayRequest> {
    vec![
        RelayRequest::Enqueue(Enqueue { origin: MessageOrigin::NewDevice, ..enqueue() }),
        RelayRequest::Enqueue(Enqueue {
            receipt: Some(Box::new(machine::ReceiptCommand {
                shard: Some(ShardId(2)),
                message: enqueue(),
                expired_content: Bytes::from_static(b"expired"),
            })),
            ..enqueue()
        }),
        RelayRequest::Contacts(UpdateContacts {
            key_id: None,
            mailbox: mailbox(),
            change: ContactsChange::SetPolicy(AcceptPolicy::Contacted, 1),
        }),
        RelayRequest::Contacts(UpdateContacts {
            key_id: None,
            mailbox: mailbox(),
            change: ContactsChange::Set(1, Some(ContactState::Blocked)),
        }),
        RelayRequest::RefreshKeys { mailbox: mailbox() },
        RelayRequest::LocateFor { mailbox: mailbox(), sender: 1 },
        RelayRequest::MessageStatus(Box::new(MessageStatusRequest {
            mailbox: mailbox(),
            sender: DeviceId::new("s").unwrap(),
            sender_fingerprint: 1,
            fingerprint: 2,
            cancel: true,
        })),
        RelayRequest::Ban(Box::new(Ban {
            mailbox: mailbox(),
            device: DeviceId::new("d").unwrap(),
            is_banned: true,
        })),
        RelayRequest::Rotate(Box::new(rotate())),
        RelayRequest::PurgeSender {
            shard: ShardId(1),
            sender: DeviceId::new("s").unwrap(),
            from: Slot(7),
        },
        RelayRequest::Devices { from: mailbox(), is_single: false },
        RelayRequest::Contact { mailbox: mailbox(), contact: 1 },
        RelayRequest::Recovery(recovery()[0].clone().into()),
        RelayRequest::Link(links()[0].clone().into()),
        RelayRequest::Links { mailbox: mailbox() },
        RelayRequest::CheckQuota(Box::new(QuotaQuery {
            mailbox: mailbox(),
            sender: 1,
            sender_fingerprint: 2,
            origin: MessageOrigin::NewDevice,
            bytes: 3,
        })),
        RelayRequest::SenderUsage { shard: ShardId(1), senders: vec![2] },
    ]
}

pub(crate) fn responses() -> Vec<RelayResponse> {
    let device = DeviceId::new("d").unwrap();
    let key = KeyRecord { device, mailbox: mailbox(), hash: [1; 32], sender: None };
    let sender = Some(SenderRecord { registered_ms: 1, auto_approves_contacts: true });
    let key_with_sender = KeyRecord { sender, ..key.clone() };
    let info = DeviceInfo {
        device: DeviceId::new("d").unwrap(),
        pseudonym: "p".to_owned(),
        registered_ms: 1,
        api_keys: 2,
        is_unused: true,
        is_banned: false,
        is_connected: true,
        messages: 3,
        bytes: 4,
        is_push_enabled: false,
    };
    let [LinkCommand::Add { link, .. }, _] = links() else { unreachable!("it is one") };
    vec![
        RelayResponse::Failed(LeaderError::NotLeader { leader: Some((NodeId(1), 2)) }),
        RelayResponse::Failed(LeaderError::NotReady),
        RelayResponse::Done(Outcome::Enqueued { seq: 1, accepted_ms: 2, duplicate: false }),
        RelayResponse::Messages(vec![message()]),
        RelayResponse::Key { lease: Some(1), term: 2, key: Some(key) },
        RelayResponse::Revoked,
        RelayResponse::Nodes(vec![NodeId(1)]),
        RelayResponse::Subscribed {
            lease: 1,
            term: 2,
            results: vec![SubscribeResult::Subscribed, SubscribeResult::Revoked],
        },
        RelayResponse::Updated(vec![UpdateResult::Confirmed, UpdateResult::Unknown]),
        RelayResponse::Renewed { lost_shards: vec![ShardId(1)], lagging: vec![(2, 3)] },
        RelayResponse::UnknownLease,
        RelayResponse::View(EntityView {
            offsets: Default::default(),
            version: 1,
            now_ms: 2,
            ranges: vec![RowRange::new("a", "b", 3)],
            rows: vec![("a".into(), "value".into())],
        }),
        RelayResponse::Done(Outcome::Entities(EntityOutcome::Change(CommitOutcome::Duplicate(
            None,
        )))),
        RelayResponse::Changed(EntityChanges { last_seq: 1, entities: vec![entity()] }),
        RelayResponse::Key { lease: Some(1), term: 2, key: Some(key_with_sender) },
        RelayResponse::Located { nodes: vec![NodeId(1)], is_presence_visible: true },
        RelayResponse::MessageStatus(Some(MessageStatus::Delivered)),
        RelayResponse::Done(Outcome::SenderNotAccepted),
        RelayResponse::Purged(1, Some(Slot(7))),
        RelayResponse::Devices { devices: vec![info], next: Some(mailbox()) },
        RelayResponse::Contact(AcceptPolicy::Contacted, Some(ContactState::Blocked)),
        RelayResponse::Done(Outcome::Recovered { key_ids: vec![1] }),
        RelayResponse::Links(vec![link]),
        RelayResponse::QuotaAvailable(1),
        RelayResponse::SenderUsage(vec![UsageTotals { messages: 1, bytes: 2 }]),
    ]
}

pub(crate) fn notices() -> Vec<RelayNotice> {
    let fence = Fence { shard: ShardId(1), term: 2 };
    let deliver = |payload| {
        let (session_id, generation, delivery_no) = (3, 4, 5);
        RelayNotice::Deliver(Deliver { session_id, generation, delivery_no, fence, payload })
    };
    let skipped = DeliveryPayload::Skipped {
        priority: Priority::Low,
        from: 1,
        to: 2,
        reason: RemovalReason::Expired,
    };
    vec![
        deliver(DeliveryPayload::Messages(vec![message()])),
        deliver(skipped),
        RelayNotice::Unsubscribed { subscriptions: vec![(1, 2)] },
        RelayNotice::Evicted { session_id: 1, generation: 2 },
        RelayNotice::Ephemeral { mailbox: mailbox(), payload: Bytes::from_static(&[1]) },
        RelayNotice::RecipientOffline { mailbox: mailbox() },
        RelayNotice::Orphaned { session_id: 1 },
        RelayNotice::SenderUsage(ShardUsageReport {
            shard: ShardId(1),
            term: 2,
            senders: vec![(3, UsageTotals { messages: 40, bytes: 5_000 })],
            new_device_mib: 6,
        }),
    ]
}

#[test]
fn all_wire_messages_round_trip() {
    for request in requests() {
        let bytes = encode_outgoing(&request, 0);
        assert_eq!(bytes[0], 2, "the envelope");
        assert_eq!(decode(&bytes[1..]), Some(request));
    }
    for response in responses() {
        assert_eq!(decode(&encode_response(&response)), Some(response));
    }
    for notice in notices() {
        assert_eq!(decode(&encode_outgoing(&notice, 0)[1..]), Some(notice));
    }
}

#[test]
fn unknown_version_and_truncated_input_fail_to_decode() {
    let mut bytes = encode_outgoing(&RelayRequest::Locate { mailbox: mailbox() }, 0)[1..].to_vec();
    assert_eq!(decode::<RelayRequest>(&[]), None);
    for end in 1..bytes.len() {
        assert_eq!(decode::<RelayRequest>(&bytes[..end]), None);
    }
    bytes[0] = 2;
    assert_eq!(decode::<RelayRequest>(&bytes), None);
}

#[test]
fn large_content_encodes_with_small_overhead() {
    let content = Bytes::from(vec![0xff; 60_000]);
    let request = RelayRequest::Enqueue(Enqueue { content, ..enqueue() });
    assert!(encode_outgoing(&request, 60_000).len() < 60_100);
}
