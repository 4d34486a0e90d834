//! What nodes say to each other about mailboxes: positional MessagePack behind a version byte.
//!
//! Every request may be repeated: messages are deduplicated by id, acknowledgements and
//! revocations are facts, a subscription carries its generation. So a caller who does not know
//! what became of a request sends it again.

mod notice;

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{
    AcceptPolicy, AckItem, ContactState, DeliveryWindow, DeviceInfo, MessageStatus,
    entities::{ChangeCause, EntityView, RowRange},
};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

pub(crate) use self::notice::{Deliver, DeliveryPayload, RelayNotice};
use crate::{
    machine::{
        Ban, Enqueue, EntityAddress, EntityCommand, LinkCommand, LinkRow, Outcome, QuotaQuery,
        RecoveryCommand, Register, ReleaseDevice, RotateKey, UpdateContacts, UsageTotals,
    },
    model::{DeviceId, MailboxKey, Message, Priority, ShardId, Slot},
    rpc::{peer_client::PeerClient, service_tag},
};

/// The version of what follows.
const VERSION: u8 = 1;
/// Where encoding begins; most requests fit.
const REQUEST_BUFFER_BYTES: usize = 256;
/// The same for answers: most say that something is done.
const RESPONSE_BUFFER_BYTES: usize = 64;

/// A message's place in its mailbox.
pub(crate) type MessagePosition = (Priority, u64);

/// A request to the leader of a shard, or (the last two) between any nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayRequest {
    /// Store a message. Answer: [`RelayResponse::Done`].
    Enqueue(Enqueue),
    /// Forget messages that the device has. Answer: [`RelayResponse::Done`].
    Acknowledge {
        /// The mailbox.
        mailbox: MailboxKey,
        /// Which messages.
        items: Vec<AckItem>,
    },
    /// Read pending messages. Answer: [`RelayResponse::Messages`].
    Receive {
        /// The mailbox.
        mailbox: MailboxKey,
        /// At most so many.
        limit: u32,
        /// Wait so long for a first one.
        wait_ms: u32,
        /// Only what comes after this.
        after: Option<MessagePosition>,
    },
    /// Create a device or give it another key. Answer: [`RelayResponse::Done`].
    Register(Register),
    /// Tell of an API key, and lease it to the asking node. Answer: [`RelayResponse::Key`].
    Authenticate {
        /// The asking process.
        boot_id: u64,
        /// From the key's text.
        slot: Slot,
        /// From the key's text.
        key_id: u64,
    },
    /// Revoke a key, or all of a device. Answer: [`RelayResponse::Revoked`], once no node honours it.
    Revoke {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Which key; all for `None`.
        key_id: Option<u64>,
    },
    /// Which nodes hold connections of a device? Answer: [`RelayResponse::Nodes`].
    Locate {
        /// The device's mailbox.
        mailbox: MailboxKey,
    },
    /// Subscribe connections of the asking node. Answer: [`RelayResponse::Subscribed`].
    Subscribe {
        /// The asking process.
        boot_id: u64,
        /// The shard of all entries.
        shard: ShardId,
        /// The connections.
        entries: Vec<SubscribeEntry>,
    },
    /// What happened on the asking node's connections. Answer: [`RelayResponse::Updated`], after the
    /// acknowledgements are on disk on a majority.
    Update {
        /// The shard of all entries.
        shard: ShardId,
        /// The connections.
        entries: Vec<UpdateEntry>,
        /// Connections that are gone.
        closed: Vec<u64>,
    },
    /// Prolong the asking node's lease: its subscriptions and keys. Answer:
    /// [`RelayResponse::Renewed`] or [`RelayResponse::UnknownLease`].
    Renew {
        /// Which lease.
        lease: u64,
        /// The shards that the lease is used for, and the terms they were subscribed in.
        shards: Vec<(ShardId, u64)>,
        /// Connections that got deliveries since the last renewal, and the last delivery's number.
        received: Vec<(u64, u64)>,
    },
    /// From a leader to a node that may honour a revoked key. Answer: [`RelayResponse::Revoked`].
    DropKeys {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Which key; all for `None`.
        key_id: Option<u64>,
    },
    /// Read an entity's rows. Answer: [`RelayResponse::View`].
    ReadEntity {
        /// The entity.
        entity: EntityAddress,
        /// Which rows.
        ranges: Vec<RowRange>,
        /// Whose turn to change the entity is to be waited for, if any.
        lock_for: Option<ChangeCause>,
    },
    /// Change the entities of a shard. Answer: [`RelayResponse::Done`].
    Entities {
        /// The shard.
        shard: ShardId,
        /// What is to be done.
        command: Box<EntityCommand>,
    },
    /// Tell the asking node of changes of entities. Answer: [`RelayResponse::Changed`] or
    /// [`RelayResponse::UnknownLease`].
    Watch {
        /// The shard of all entities.
        shard: ShardId,
        /// What is new since the last request.
        request: WatchRequest,
    },
    /// Let another key have a device. Answer: [`RelayResponse::Done`].
    Release(ReleaseDevice),
    /// Change whom a device takes messages from. Answer: [`RelayResponse::Done`], once all nodes that honour its
    /// keys know it.
    Contacts(UpdateContacts),
    /// From a leader to a node that may know an older state of a device's keys. Answer: [`RelayResponse::Revoked`].
    #[serde(rename = "RereadKeys")]
    RefreshKeys {
        /// The device's mailbox.
        mailbox: MailboxKey,
    },
    /// Which nodes hold connections of a device that a sender may reach? Answer: [`RelayResponse::Located`].
    LocateFor {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The sender's fingerprint.
        sender: u64,
    },
    /// What became of a message? Answer: [`RelayResponse::MessageStatus`].
    #[serde(rename = "Fate")]
    MessageStatus(Box<MessageStatusRequest>),
    /// Ban a device, or no longer. Answer: [`RelayResponse::Revoked`], once no node honours its keys.
    Ban(Box<Ban>),
    /// Another API key for one that a device has. Answer: [`RelayResponse::Done`].
    Rotate(Box<RotateKey>),
    /// Drop messages of a sender, some at a time. Answer: [`RelayResponse::Purged`].
    #[serde(rename = "DropFrom")]
    PurgeSender {
        /// The shard.
        shard: ShardId,
        /// Whose messages.
        sender: DeviceId,
        /// From which slot on.
        from: Slot,
    },
    /// Tell of devices. Answer: [`RelayResponse::Devices`].
    Devices {
        /// From which mailbox on.
        from: MailboxKey,
        /// Whether that one alone is asked for.
        is_single: bool,
    },
    /// From whom does a device take messages? Answer: [`RelayResponse::Contact`].
    Contact {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// The fingerprint of another device, of which it may say something.
        contact: u64,
    },
    /// Set a recovery code, or take a device over by one. Answer: [`RelayResponse::Done`], once no node honours the keys
    /// that ended.
    Recovery(Box<RecoveryCommand>),
    /// Give a device a side of a link, or take it away. Answer: [`RelayResponse::Done`].
    Link(Box<LinkCommand>),
    /// Which links does a device have? Answer: [`RelayResponse::Links`].
    Links {
        /// The device's mailbox.
        mailbox: MailboxKey,
    },
    /// May something be kept for a mailbox beside it? Answer: [`RelayResponse::QuotaAvailable`], or [`RelayResponse::Done`] with
    /// why not.
    #[serde(rename = "Deposit")]
    CheckQuota(Box<QuotaQuery>),
    /// What waits of these senders? Answer: [`RelayResponse::SenderUsage`].
    #[serde(rename = "Stored")]
    SenderUsage {
        /// The shard.
        shard: ShardId,
        /// The hashes of their ids.
        senders: Vec<u64>,
    },
    /// Retains messages for a connection that has closed. The response is [`RelayResponse::Done`].
    /// Requires the feature `RetainedMessages`.
    Retain {
        /// The mailbox.
        mailbox: MailboxKey,
        /// The messages that an early Pong confirmed.
        items: Vec<MessagePosition>,
    },
}

/// See [`RelayRequest::MessageStatus`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MessageStatusRequest {
    /// The recipient's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// Who sent it.
    pub(crate) sender: DeviceId,
    /// The same as a fingerprint.
    pub(crate) sender_fingerprint: u64,
    /// Of recipient and message id.
    pub(crate) fingerprint: u128,
    /// Whether it is to be taken back, if it was not delivered.
    pub(crate) cancel: bool,
}

/// What a node tells the leader of a shard about the entities that it watches.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WatchRequest {
    /// Drawn by the node whenever it begins anew.
    pub(crate) lease: u64,
    /// Whether the leader may not know the lease yet.
    pub(crate) is_first: bool,
    /// The last change that the node has heard of.
    pub(crate) acked_seq: u64,
    /// Entities that it watches from now on …
    pub(crate) added: Vec<EntityAddress>,
    /// … and no more.
    pub(crate) removed: Vec<EntityAddress>,
    /// Whether the answer may wait until there is something to tell.
    pub(crate) long_poll: bool,
}

/// A connection that subscribes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubscribeEntry {
    /// The connection's number on its node.
    pub(crate) session_id: u64,
    /// Counts the subscriptions of the connection.
    pub(crate) generation: u32,
    /// The mailbox.
    pub(crate) mailbox: MailboxKey,
    /// The API key that the connection came with.
    pub(crate) key_id: u64,
    /// When it connected.
    pub(crate) connected_ms: u64,
    /// Its window.
    pub(crate) window: DeliveryWindow,
    /// Pushed to it and not written, with the bytes of content.
    pub(crate) in_flight: Vec<(Priority, u64, u32)>,
    /// Written and not acknowledged.
    pub(crate) delivered: Vec<MessagePosition>,
    /// Acknowledged, not confirmed.
    pub(crate) unconfirmed: Vec<MessagePosition>,
}

/// What happened on a connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct UpdateEntry {
    /// The connection's number on its node.
    pub(crate) session_id: u64,
    /// Which of its subscriptions.
    pub(crate) generation: u32,
    /// Written to its socket; what is acknowledged as well need not be named.
    pub(crate) written: Vec<MessagePosition>,
    /// Acknowledged by its device.
    pub(crate) acked: Vec<MessagePosition>,
    /// Confirmed by an early Pong. Empty unless the feature `RetainedMessages` is enabled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) retained: Vec<MessagePosition>,
}

/// What became of a [`SubscribeEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SubscribeResult {
    /// It is subscribed.
    Subscribed,
    /// Its key is not valid (any more).
    Revoked,
    /// There is no room now.
    #[serde(rename = "Refused")]
    Rejected,
    /// It is subscribed, and its device wants to be written to by those alone whom it writes to.
    #[serde(rename = "SubscribedNoting")]
    SubscribedAutoApproving,
}

/// What became of an [`UpdateEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum UpdateResult {
    /// All is noted, the acknowledgements are on disk on a majority.
    Confirmed,
    /// Deliveries are noted; it is unknown whether the acknowledgements are.
    Unconfirmed,
    /// There is no such subscription.
    Unknown,
}

/// Why a leader did not do what it was asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderError {
    /// It does not lead the shard: certainly not done.
    NotLeader {
        /// Who does, and in which term, where known.
        leader: Option<(NodeId, u64)>,
    },
    /// It leads, but may not act at this moment: certainly not done.
    #[serde(rename = "NotActing")]
    NotReady,
    /// Too much is queued: certainly not done.
    Overloaded,
    /// It was handed to Raft; nobody knows.
    Unknown,
    /// The node's disk failed: not done there.
    Storage,
}

/// An answer to a [`RelayRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayResponse {
    /// It is not done, or unknown.
    Failed(LeaderError),
    /// The state machine's answer.
    Done(Outcome),
    /// Pending messages.
    Messages(Vec<Arc<Message>>),
    /// What there is to know of an API key.
    Key {
        /// The lease under which it may be kept; `None` where there is no room for more.
        lease: Option<u64>,
        /// The leader's term.
        term: u64,
        /// The key; `None` for an unknown one.
        key: Option<KeyRecord>,
    },
    /// No node honours the key any more (or this one does not).
    Revoked,
    /// Nodes that hold connections of the device.
    Nodes(Vec<NodeId>),
    /// To [`RelayRequest::Subscribe`].
    Subscribed {
        /// The lease under which the subscriptions live.
        lease: u64,
        /// The leader's term.
        term: u64,
        /// One for each entry.
        results: Vec<SubscribeResult>,
    },
    /// To [`RelayRequest::Update`]: one for each entry.
    Updated(Vec<UpdateResult>),
    /// The lease lives for another second.
    Renewed {
        /// Shards that the answering node does not lead in the named term.
        lost_shards: Vec<ShardId>,
        /// Connections that were sent more than they said they got, and the number of the last
        /// delivery that should have arrived.
        lagging: Vec<(u64, u64)>,
    },
    /// There is no such lease: all subscriptions and keys under it are void.
    UnknownLease,
    /// To [`RelayRequest::ReadEntity`].
    View(EntityView),
    /// To [`RelayRequest::Watch`].
    Changed(EntityChanges),
    /// To [`RelayRequest::LocateFor`].
    Located {
        /// Nodes that hold connections of the device; none where the sender does not get through.
        nodes: Vec<NodeId>,
        /// Whether the sender may know of it when there are none.
        is_presence_visible: bool,
    },
    /// To [`RelayRequest::MessageStatus`].
    #[serde(rename = "Fate")]
    MessageStatus(Option<MessageStatus>),
    /// To [`RelayRequest::PurgeSender`]: how many, and from which slot on there may be more.
    #[serde(rename = "Dropped")]
    Purged(u32, Option<Slot>),
    /// To [`RelayRequest::Devices`].
    Devices {
        /// Some of the shard's devices, or the one.
        devices: Vec<DeviceInfo>,
        /// From which mailbox of the shard to go on; `None` at its end.
        next: Option<MailboxKey>,
    },
    /// To [`RelayRequest::Contact`]: in general, and what it says of that one.
    Contact(AcceptPolicy, Option<ContactState>),
    /// To [`RelayRequest::Links`].
    Links(Vec<LinkRow>),
    /// To [`RelayRequest::CheckQuota`]: how long, in milliseconds.
    #[serde(rename = "MayKeep")]
    QuotaAvailable(u64),
    /// To [`RelayRequest::SenderUsage`]: one for each sender.
    #[serde(rename = "Stored")]
    SenderUsage(Vec<UsageTotals>),
}

/// Entities that changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct EntityChanges {
    /// The number of the last change that is told.
    pub(crate) last_seq: u64,
    /// The entities.
    pub(crate) entities: Vec<EntityAddress>,
}

/// An API key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRecord {
    /// Whose it is.
    pub(crate) device: DeviceId,
    /// The device's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// The keyed BLAKE3 of the secret.
    #[serde(with = "serde_bytes")]
    pub(crate) hash: [u8; 32],
    /// What counts of its device when that sends; `None` from a leader of the release before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sender: Option<SenderRecord>,
}

/// See [`KeyRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderRecord {
    /// When it registered, milliseconds since the Unix epoch.
    pub(crate) registered_ms: u64,
    /// See [`heliograph_cluster_api::Principal`].
    pub(crate) auto_approves_contacts: bool,
}

impl std::fmt::Debug for KeyRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyRecord")
    }
}

/// Encodes a request or notice, envelope first.
pub(crate) fn encode_outgoing(message: &impl Serialize, content_bytes: usize) -> Bytes {
    service_tag::encode_into(
        PeerClient::buffer(REQUEST_BUFFER_BYTES + content_bytes),
        VERSION,
        message,
    )
}

/// Encodes an answer.
pub(crate) fn encode_response(response: &RelayResponse) -> Bytes {
    let bytes = match response {
        RelayResponse::Messages(messages) => {
            REQUEST_BUFFER_BYTES
                + messages.iter().map(|message| message.content.len()).sum::<usize>()
        }
        _ => RESPONSE_BUFFER_BYTES,
    };
    service_tag::encode_into(Vec::with_capacity(bytes), VERSION, response)
}

/// Reads what [`encode_outgoing`] or [`encode_response`] wrote, without the envelope; `None` for
/// bytes that this build does not know.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    if *version != VERSION {
        return None;
    }
    rmp_serde::from_slice(body).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    //! The bytes of the wire: a change here is a change of protocol.

    use heliograph_cluster_api::{
        AcceptPolicy, ContactState,
        entities::{
            CommitOutcome, EntityId, EntityKind, IdempotencyKey, Increment, TimerUpdate, index,
        },
    };

    use super::*;
    use crate::{
        Fence,
        machine::{
            self, ContactsChange, EntityChange, EntityOutcome, MessageOrigin, RecoveryProofHash,
            RegistrationRules, ReleaseDevice, RemovalReason, SendOrder, SetRecoveryCode,
            UsageTotals,
        },
        model::MessageId,
        relay::leader::sender_usage::ShardUsageReport,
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
            timers: vec![TimerUpdate {
                name: "timer".into(),
                schedule: Some((7, "message".into())),
            }],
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
            RelayResponse::Done(Outcome::Entities(EntityOutcome::Change(
                CommitOutcome::Duplicate(None),
            ))),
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
        let mut bytes =
            encode_outgoing(&RelayRequest::Locate { mailbox: mailbox() }, 0)[1..].to_vec();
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
}
