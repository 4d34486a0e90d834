//! The node-to-node relay protocol, encoded as a version byte followed by positional MessagePack.
//!
//! Every request is idempotent. Messages are deduplicated by id, repeated acknowledgements and
//! revocations have no effect, and subscriptions carry a generation. A caller can therefore retry
//! any request whose outcome is unknown.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{
    AcceptPolicy, AckItem, ContactState, DeliveryWindow, DeviceInfo, MessageStatus, SignalKind,
    entities::{ChangeCause, EntityView, RowRange},
    storage::NetworkId,
};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    machine::{
        Account, Ban, CommandOutcome, Delegate, Enqueue, EntityAddress, EntityCommand, LinkCommand,
        LinkRow, QuotaQuery, RecoveryCommand, Register, ReleaseDevice, RotateKey, UpdateContacts,
        UsageTotals,
    },
    model::{DeviceId, MailboxKey, Message, Priority, ShardId, Slot},
    rpc::{peer_client::PeerClient, service_tag},
};

pub(crate) use crate::mailbox::event::{Deliver, DeliveryPayload, MessagePosition, UpdateResult};

/// Maximum time that a leader holds a long poll. The requesting node then polls again, possibly at
/// a new leader.
pub(crate) const MAX_RECEIVE_WAIT: Duration = Duration::from_secs(10);

/// Maximum number of messages in one acknowledgement request.
pub(crate) const MAX_ACK_ITEMS: usize = 1000;
/// Protocol version, written before each encoded message.
const VERSION: u8 = 1;
/// First byte of a request that starts with a [`Route`]. The route's two numbers follow as
/// big-endian `u16`, and then the request with its own version byte.
const ROUTED: u8 = 2;
/// Initial buffer size for encoding a request. Most requests fit without reallocation.
const REQUEST_BUFFER_BYTES: usize = 256;
/// Initial buffer size for encoding a response. Most responses are short confirmations.
const RESPONSE_BUFFER_BYTES: usize = 64;

/// A request to a shard's leader. Only `DropKeys` and `RefreshKeys` go in the other direction, from
/// a leader to the nodes that cache API keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayRequest {
    /// Stores a message. The response is [`RelayResponse::Done`].
    Enqueue(Enqueue),
    /// Deletes messages that the device has acknowledged. The response is [`RelayResponse::Done`].
    Acknowledge {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// The acknowledged messages, by id or sequence number.
        items: Vec<AckItem>,
    },
    /// Reads pending messages. The response is [`RelayResponse::Messages`].
    Receive {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// Maximum number of messages to return.
        limit: u32,
        /// Maximum time in milliseconds to wait for a message if none is pending.
        wait_ms: u32,
        /// If set, only messages after this position are returned.
        after: Option<MessagePosition>,
    },
    /// Registers a device or issues it another API key. The response is [`RelayResponse::Done`].
    Register(Register),
    /// Looks up an API key. The requesting node may cache the key for as long as the node's lease
    /// from the leader is valid. The response is [`RelayResponse::Key`].
    Authenticate {
        /// Boot id of the requesting process.
        boot_id: u64,
        /// The device's hash slot, which is encoded in the API key and determines the shard.
        slot: Slot,
        /// The key id that is encoded in the API key.
        key_id: u64,
    },
    /// Revokes one or all of a device's API keys. The response is [`RelayResponse::Revoked`], sent
    /// once no node accepts those keys.
    Revoke {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// Id of the revoked API key, or `None` for all of the device's keys.
        key_id: Option<u64>,
    },
    /// Subscribes the requesting node's connections to their mailboxes. The response is
    /// [`RelayResponse::Subscribed`].
    Subscribe {
        /// Boot id of the requesting process.
        boot_id: u64,
        /// The shard that owns the mailboxes of all entries.
        shard: ShardId,
        /// One entry for each connection to subscribe.
        entries: Vec<SubscribeEntry>,
    },
    /// Reports which messages were written to client sockets, and which messages the clients
    /// acknowledged. The response is [`RelayResponse::Updated`], sent after a quorum has persisted
    /// the acknowledgements.
    Update {
        /// The shard that owns the mailboxes of all entries.
        shard: ShardId,
        /// One entry for each connection that has an update.
        entries: Vec<UpdateEntry>,
        /// Session ids of the connections that have closed.
        closed: Vec<u64>,
    },
    /// Renews the lease that keeps the requesting node's mailbox subscriptions and cached API keys
    /// valid. The response is [`RelayResponse::Renewed`] or [`RelayResponse::UnknownLease`].
    Renew {
        /// Id of the lease to renew. The lease keeps the requesting node's subscriptions and cached
        /// API keys valid.
        lease: u64,
        /// The shards for which the leader granted the lease, each with the leader's Raft term at
        /// that time.
        shards: Vec<(ShardId, u64)>,
        /// The connections that have received messages since the last lease renewal. Each pair is a
        /// session id and the number of the last delivery (batch of messages) that the session
        /// received.
        received: Vec<(u64, u64)>,
    },
    /// Sent by a leader to make a node stop accepting revoked API keys. The response is
    /// [`RelayResponse::Revoked`].
    DropKeys {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// Id of the revoked API key, or `None` for all of the device's keys.
        key_id: Option<u64>,
    },
    /// Reads an entity's rows. The response is [`RelayResponse::View`].
    ReadEntity {
        /// Address of the entity to read.
        entity: EntityAddress,
        /// The ranges of rows to read.
        ranges: Vec<RowRange>,
        /// Set if the caller reads the entity in order to change it, and identifies that change.
        /// The leader then acquires the entity's write lock before it reads the rows.
        lock_for: Option<ChangeCause>,
    },
    /// Proposes a command that changes a shard's entities or their message queues. The response is
    /// [`RelayResponse::Done`].
    Entities {
        /// The shard that applies the command.
        shard: ShardId,
        /// The entity command to propose.
        command: Box<EntityCommand>,
    },
    /// Polls for changes to watched entities. The response is [`RelayResponse::Changed`] or
    /// [`RelayResponse::UnknownLease`].
    Watch {
        /// The shard that owns the watched entities.
        shard: ShardId,
        /// Changes to the set of watched entities since the last request.
        request: WatchRequest,
    },
    /// Transfers a device id to a new owner, who is identified by a public key. The response is
    /// [`RelayResponse::Done`].
    Release(ReleaseDevice),
    /// Changes which senders a device accepts. The response is [`RelayResponse::Done`], sent once
    /// all nodes that cache the device's API keys are up to date.
    Contacts(UpdateContacts),
    /// Sent by a leader to make a node remove a device's API keys from its cache, so that the node
    /// fetches them again. The response is [`RelayResponse::Revoked`].
    RefreshKeys {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
    },
    /// Finds the nodes that hold a device's connections, if the device accepts the sender. The
    /// response is [`RelayResponse::Located`].
    LocateFor {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// Keyed hash of the sender's device id.
        sender: u64,
    },
    /// Queries a message's status and optionally cancels the message. The response is
    /// [`RelayResponse::MessageStatus`].
    MessageStatus(Box<MessageStatusRequest>),
    /// Bans or unbans a device. The response is [`RelayResponse::Revoked`], sent once no node
    /// accepts a banned device's API keys.
    Ban(Box<Ban>),
    /// Issues an API key that replaces one of a device's keys. The response is
    /// [`RelayResponse::Done`].
    Rotate(Box<RotateKey>),
    /// Issues a delegation token. The response is [`RelayResponse::Done`].
    Delegate(Box<Delegate>),
    /// Deletes a batch of a sender's pending messages. The response is [`RelayResponse::Purged`].
    PurgeSender {
        /// The shard from which the sender's pending messages are deleted.
        shard: ShardId,
        /// The device whose sent messages are deleted.
        sender: DeviceId,
        /// The hash slot at which the search for the sender's messages starts.
        from: Slot,
    },
    /// Lists devices or looks up one device. The response is [`RelayResponse::Devices`].
    Devices {
        /// The mailbox key at which the listing starts.
        from: MailboxKey,
        /// If `true`, the request looks up only the device whose mailbox key is `from`, instead of
        /// listing devices.
        is_single: bool,
    },
    /// Reads a device's accept policy and the state of one contact. The response is
    /// [`RelayResponse::Contact`].
    Contact {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// Keyed hash of the device id of the contact to look up.
        contact: u64,
    },
    /// Sets a device's recovery code, or uses such a code to recover the device. A recovery revokes
    /// the device's old API keys. The response is [`RelayResponse::Done`], sent once no node
    /// accepts those keys.
    Recovery(Box<RecoveryCommand>),
    /// Adds or removes a link between two devices of one user. The request changes the record of
    /// only one of the two devices. The response is [`RelayResponse::Done`].
    Link(Box<LinkCommand>),
    /// Lists a device's links to other devices. The response is [`RelayResponse::Links`].
    Links {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
    },
    /// Checks whether a recipient's quota has room for data that is stored outside the mailbox,
    /// such as a file. If it has, the response is [`RelayResponse::QuotaAvailable`]. Otherwise the
    /// response is [`RelayResponse::Done`] with the reason for the rejection.
    CheckQuota(Box<QuotaQuery>),
    /// Reads the usage of accounts in a shard. The response is [`RelayResponse::SenderUsage`].
    SenderUsage {
        /// The shard whose usage is read.
        shard: ShardId,
        /// The users and networks.
        accounts: Vec<Account>,
    },
    /// Lists the networks that use the most storage in a shard. The response is
    /// [`RelayResponse::Accounts`].
    HeavyNetworks {
        /// The shard whose usage is read.
        shard: ShardId,
    },
    /// Marks messages as *retained*: they stay in the mailbox for a while but are not pushed again.
    /// A node sends this request after the connection that received the messages has closed.
    ///
    /// The response is [`RelayResponse::Done`].
    Retain {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// The messages that the client confirmed only with an automatic WebSocket Pong. The client
        /// application may have missed them.
        items: Vec<MessagePosition>,
    },
    /// Forwards a signaling frame of a call, and holds it if the recipient may be asleep. The
    /// response is [`RelayResponse::Signaled`].
    Signal(Box<CallSignal>),
    /// Reports that a device has received a call offer, so that it needs no push notification. The
    /// response is [`RelayResponse::CallConfirmed`].
    ConfirmCall {
        /// Key of the called device's mailbox.
        mailbox: MailboxKey,
        /// Keyed hash of the caller's device id if the device has replied to the caller, which also
        /// discards the offer. `None` if only the device's WebSocket library has responded.
        caller: Option<u64>,
    },
}

/// Parameters of a [`RelayRequest::Signal`] request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct CallSignal {
    /// A random id, by which the leader recognizes a retry.
    pub(crate) id: u64,
    /// The recipient's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// Keyed hash of the sender's device id.
    pub(crate) sender: u64,
    /// The signal's role in the call.
    pub(crate) kind: SignalKind,
    /// The frame as encoded by the frontend.
    pub(crate) payload: Bytes,
}

/// The leader's result for a [`CallSignal`]. See [`heliograph_cluster_api::EphemeralOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SignalResult {
    Forwarded,
    Held,
    Unavailable,
    Undisclosed,
}

/// Parameters of a [`RelayRequest::MessageStatus`] request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MessageStatusRequest {
    /// The recipient's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// The device that sent the message.
    pub(crate) sender: DeviceId,
    /// Keyed hash of the sender's device id.
    pub(crate) sender_fingerprint: u64,
    /// Keyed hash of the recipient and the message id.
    pub(crate) fingerprint: u128,
    /// Whether to cancel the message if it has not been delivered.
    pub(crate) cancel: bool,
}

/// A node's request to update its entity watches on a shard and poll for changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WatchRequest {
    /// A random id for this node's set of entity watches, which the leader keeps only while the
    /// node continues to poll. The node chooses a new id each time it registers all of its watches
    /// again.
    pub(crate) lease: u64,
    /// Whether this is the node's first request with this value of `lease`. The leader rejects an
    /// unknown `lease` unless this flag is set.
    pub(crate) is_first: bool,
    /// Sequence number of the last entity change that the requesting node has received from the
    /// leader.
    pub(crate) acked_seq: u64,
    /// Entities to start watching.
    pub(crate) added: Vec<EntityAddress>,
    /// Entities to stop watching.
    pub(crate) removed: Vec<EntityAddress>,
    /// Whether the leader may delay its response until an entity changes.
    pub(crate) long_poll: bool,
}

/// One connection's subscription request, with the state needed to resume delivery.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SubscribeEntry {
    /// The connection's session id, which is unique on its node.
    pub(crate) session_id: u64,
    /// The subscription's generation, which increases each time the connection resubscribes.
    pub(crate) generation: u32,
    /// The mailbox to subscribe to.
    pub(crate) mailbox: MailboxKey,
    /// Id of the API key that authenticated the connection.
    pub(crate) key_id: u64,
    /// Time at which the client connected, in milliseconds since the Unix epoch.
    pub(crate) connected_ms: u64,
    /// The limit on messages that are pushed to the connection but not yet written to its socket.
    pub(crate) window: DeliveryWindow,
    /// Messages pushed to the connection but not yet written, each with its content size in bytes.
    pub(crate) in_flight: Vec<(Priority, u64, u32)>,
    /// Messages written to the client but not yet acknowledged.
    pub(crate) delivered: Vec<MessagePosition>,
    /// Messages that the device has acknowledged, but whose acknowledgement the shard has not yet
    /// confirmed as committed.
    pub(crate) unconfirmed: Vec<MessagePosition>,
}

/// One connection's report to the leader: the messages that it wrote to its socket and that its
/// client acknowledged since the previous report.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct UpdateEntry {
    /// The connection's session id, which is unique on its node.
    pub(crate) session_id: u64,
    /// The subscription's generation, which increases each time the connection resubscribes.
    pub(crate) generation: u32,
    /// Messages written to the client's socket. Messages that are also acknowledged may be omitted.
    pub(crate) written: Vec<MessagePosition>,
    /// Messages that the device acknowledged.
    pub(crate) acked: Vec<MessagePosition>,
    /// Messages that the client confirmed only with an automatic WebSocket Pong. The shard keeps
    /// them for a while but does not push them again.
    pub(crate) retained: Vec<MessagePosition>,
}

/// The leader's result for one [`SubscribeEntry`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SubscribeResult {
    /// The connection is subscribed.
    Subscribed,
    /// The connection's API key is unknown or revoked.
    Revoked,
    /// The leader cannot accept the subscription now, for example because it is at capacity.
    Rejected,
    /// The connection is subscribed. Its device accepts messages only from devices to which it has
    /// sent a message, so the node must record each recipient as a contact.
    SubscribedAutoApproving,
}

/// The reason that a request to a shard's leader failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaderError {
    /// The node is not the shard's leader. The request was not applied.
    NotLeader {
        /// The current leader and its term, if known.
        leader: Option<(NodeId, u64)>,
    },
    /// The leader cannot serve requests at the moment. The request was not applied.
    NotReady,
    /// The leader's queues are full. The request was not applied.
    Overloaded,
    /// The request was proposed to Raft, and its outcome is unknown.
    Unknown,
    /// The node's storage failed, so the node did not apply the request.
    Storage,
    /// A split has changed the shard's slots, and the sender or the receiver does not know the
    /// split yet. The request was not applied.
    WrongShard,
}

/// The response to a [`RelayRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayResponse {
    /// The request failed, or its outcome is unknown.
    Failed(LeaderError),
    /// The outcome that the shard's state machine returned.
    Done(CommandOutcome),
    /// Pending messages read from a mailbox.
    Messages(Vec<Arc<Message>>),
    /// The result of an API key lookup.
    Key {
        /// Id of the lease during which the requesting node may cache the API key. `None` if the
        /// key is unknown or the node already caches too many keys.
        lease: Option<u64>,
        /// The leader's term.
        term: u64,
        /// The key's record, or `None` if the key is unknown.
        key: Option<KeyRecord>,
    },
    /// The API keys are revoked. If a shard's leader sends this response, no node accepts the keys
    /// any more. If a node that cached the keys sends it, that node no longer accepts them.
    Revoked,
    /// The response to [`RelayRequest::Subscribe`].
    Subscribed {
        /// Id of the lease that covers the subscriptions.
        lease: u64,
        /// The leader's term.
        term: u64,
        /// One result for each entry in the request.
        results: Vec<SubscribeResult>,
    },
    /// The response to [`RelayRequest::Update`], with one result for each entry.
    Updated(Vec<UpdateResult>),
    /// The lease on the requesting node's subscriptions and cached API keys was extended by 1 s.
    Renewed {
        /// The shards that the renewed lease no longer covers, because the responding node's
        /// leadership term for them has ended.
        lost_shards: Vec<ShardId>,
        /// The sessions that have missed a delivery (batch of messages) from the leader. Each pair
        /// is a session id and the number of the last delivery that should have arrived.
        lagging: Vec<(u64, u64)>,
    },
    /// The leader does not recognize the lease id in the request. All mailbox subscriptions, cached
    /// API keys and entity watches that depend on that lease are invalid.
    UnknownLease,
    /// The entity rows requested by [`RelayRequest::ReadEntity`].
    View(EntityView),
    /// The changed entities, in response to [`RelayRequest::Watch`].
    Changed(EntityChanges),
    /// The response to [`RelayRequest::LocateFor`].
    Located {
        /// The nodes that hold the device's connections. Empty if the device does not accept the
        /// sender.
        nodes: Vec<NodeId>,
        /// Whether the sender is allowed to learn that the device is offline.
        is_presence_visible: bool,
    },
    /// The response to [`RelayRequest::MessageStatus`]. Holds `None` if the message is unknown.
    MessageStatus(Option<MessageStatus>),
    /// The response to [`RelayRequest::PurgeSender`]. Contains the number of deleted messages, and
    /// the hash slot at which the next request must continue (`None` if the shard is finished).
    Purged(u32, Option<Slot>),
    /// The response to [`RelayRequest::Devices`].
    Devices {
        /// A page of the shard's devices, or the single requested device.
        devices: Vec<DeviceInfo>,
        /// The mailbox key at which the next page starts, or `None` after the shard's last page.
        next: Option<MailboxKey>,
    },
    /// The response to [`RelayRequest::Contact`]: the device's accept policy and the contact's
    /// state.
    Contact(AcceptPolicy, Option<ContactState>),
    /// The device's links, in response to [`RelayRequest::Links`].
    Links(Vec<LinkRow>),
    /// The response to [`RelayRequest::CheckQuota`]: the longest allowed retention time in
    /// milliseconds.
    QuotaAvailable(u64),
    /// The response to [`RelayRequest::SenderUsage`], with one total for each sender.
    SenderUsage(Vec<UsageTotals>),
    /// The response to [`RelayRequest::HeavyNetworks`].
    Accounts(Vec<Account>),
    /// The response to [`RelayRequest::Signal`].
    Signaled(SignalResult),
    /// The response to [`RelayRequest::ConfirmCall`].
    CallConfirmed,
}

/// The watched entities that changed since the node's last acknowledgement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct EntityChanges {
    /// Sequence number of the last entity change that this response reports.
    pub(crate) last_seq: u64,
    /// Addresses of the changed entities.
    pub(crate) entities: Vec<EntityAddress>,
}

/// The stored record of an API key, as a leader returns it to other nodes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyRecord {
    /// The device that owns the key.
    pub(crate) device: DeviceId,
    /// Key of the device's mailbox.
    pub(crate) mailbox: MailboxKey,
    /// Keyed BLAKE3 hash of the API key.
    #[serde(with = "serde_bytes")]
    pub(crate) hash: [u8; 32],
    /// The device's attributes that affect the messages it sends.
    pub(crate) sender: SenderRecord,
}

/// A device's attributes that affect how its outgoing messages are handled. Part of a
/// [`KeyRecord`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderRecord {
    /// The device's registration time, in milliseconds since the Unix epoch.
    pub(crate) registered_ms: u64,
    /// Whether the recipients of the device's messages are recorded as its contacts. See
    /// [`heliograph_cluster_api::Principal`].
    pub(crate) auto_approves_contacts: bool,
    /// The network from which the device last registered.
    pub(crate) network: NetworkId,
}

impl std::fmt::Debug for KeyRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyRecord")
    }
}

/// A one-way message between nodes. A notice has no response and may be lost.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RelayNotice {
    /// A delivery from a mailbox actor to a connection.
    Deliver(Deliver),
    /// The shard's leader has ended these mailbox subscriptions. The affected sessions must
    /// subscribe again.
    Unsubscribed {
        /// Session id and generation of each ended subscription.
        subscriptions: Vec<(u64, u32)>,
    },
    /// The connection must close because its device has too many connections.
    Evicted {
        /// The connection's session id, which is unique on its node.
        session_id: u64,
        /// The subscription's generation, which increases each time the connection resubscribes.
        generation: u32,
    },
    /// A frame of live data for a device's connections, such as call audio. The frame is never
    /// stored.
    Ephemeral {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
        /// The frame's payload.
        payload: Bytes,
    },
    /// Sent in reply to [`RelayNotice::Ephemeral`] if the device has no connection on the receiving
    /// node.
    RecipientOffline {
        /// Key of the device's mailbox.
        mailbox: MailboxKey,
    },
    /// Informs the shard's leader that a client connection no longer exists, so that the leader
    /// removes the connection's mailbox subscription.
    Orphaned {
        /// Id of the session that no longer exists.
        session_id: u64,
    },
    /// A shard leader's report to all other nodes, listing the senders that use the most storage in
    /// its shard.
    SenderUsage(ShardUsageReport),
    /// A call's signaling frame for one connection.
    Signal {
        /// The connection's session id, which is unique on its node.
        session_id: u64,
        /// The frame as encoded by the frontend.
        payload: Bytes,
    },
}

/// A leader's report of the storage that senders use in its shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShardUsageReport {
    pub(crate) shard: ShardId,
    /// The reporting leader's term. A report from a later term takes precedence.
    pub(crate) term: u64,
    /// The accounts that use the most storage in the shard.
    pub(crate) accounts: Vec<(Account, UsageTotals)>,
}

impl ShardUsageReport {
    pub(crate) fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }
}

/// Encodes a request or notice, prefixed with the relay's service tag.
pub(crate) fn encode_outgoing(message: &impl Serialize, content_bytes: usize) -> Bytes {
    service_tag::encode_into(
        PeerClient::buffer(REQUEST_BUFFER_BYTES + content_bytes),
        VERSION,
        message,
    )
}

/// The shard to which the sender addressed a request, and the version of the sender's shard map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) shard: ShardId,
    /// The number of shards that the sender knows.
    pub(crate) shard_count: u16,
}

/// Encodes a request with its route, prefixed with the relay's service tag.
pub(crate) fn encode_request(route: Option<Route>, request: &RelayRequest) -> Bytes {
    let content_bytes = match request {
        RelayRequest::Enqueue(enqueue) => enqueue.content.len(),
        _ => 0,
    };
    let mut buffer = PeerClient::buffer(REQUEST_BUFFER_BYTES + content_bytes);
    if let Some(Route { shard, shard_count }) = route {
        buffer.push(ROUTED);
        buffer.extend([shard.0.to_be_bytes(), shard_count.to_be_bytes()].as_flattened());
    }
    service_tag::encode_into(buffer, VERSION, request)
}

/// Decodes the output of [`encode_request`] without its service tag. Returns `None` if the bytes
/// are malformed or from an unknown version.
pub(crate) fn decode_request(bytes: &[u8]) -> Option<(Option<Route>, RelayRequest)> {
    let [ROUTED, a, b, c, d, request @ ..] = bytes else { return Some((None, decode(bytes)?)) };
    let (shard, shard_count) = (u16::from_be_bytes([*a, *b]), u16::from_be_bytes([*c, *d]));
    Some((Some(Route { shard: ShardId(shard), shard_count }), decode(request)?))
}

/// Encodes a response.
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

/// Decodes the output of [`encode_outgoing`] (without its service tag) or [`encode_response`].
/// Returns `None` if the bytes are malformed or from an unknown version.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    if *version != VERSION {
        return None;
    }
    rmp_serde::from_slice(body).ok()
}

#[cfg(test)]
pub(crate) mod tests {
    //! Encoding tests and sample messages. A change to the encoded bytes is a protocol change.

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

    pub(crate) fn delegate() -> Delegate {
        Delegate { mailbox: mailbox(), issuer: 1, key_id: 2, key_hash: [3; 32] }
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

    /// Returns sample commands that add and remove a device link.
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
            origin: MessageOrigin::Entity,
            receipt: None,
            payer: None,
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
            policy: RegistrationRules::FirstUse,
            clears_contacts: false,
            network: None,
        }
    }

    pub(crate) fn entity() -> EntityAddress {
        EntityAddress { slot: Slot(1), id: EntityId::new(EntityKind(2), "e").unwrap() }
    }

    /// Returns a sample entity change that uses every kind of update.
    pub(crate) fn entity_command() -> EntityCommand {
        let (to, from, body) = (entity(), entity().id, Bytes::from_static(b"body"));
        let indexing = index::IndexUpdate {
            keys: vec![("key".into(), true)],
            feed_payloads: vec!["news".into()],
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
            payer: None,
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
            }),
        ];
        requests.extend(device_requests());
        requests
    }

    /// Returns samples of the request types for contacts, message status and device administration.
    fn device_requests() -> Vec<RelayRequest> {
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
                deletes_device: false,
            })),
            RelayRequest::Rotate(Box::new(rotate())),
            RelayRequest::Delegate(Box::new(delegate())),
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
            RelayRequest::SenderUsage { shard: ShardId(1), accounts: vec![Account::user(2)] },
            RelayRequest::HeavyNetworks { shard: ShardId(1) },
        ]
    }

    pub(crate) fn responses() -> Vec<RelayResponse> {
        let device = DeviceId::new("d").unwrap();
        let sender = SenderRecord {
            registered_ms: 1,
            auto_approves_contacts: true,
            network: Default::default(),
        };
        let key = KeyRecord { device, mailbox: mailbox(), hash: [1; 32], sender };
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
            network: None,
        };
        let [LinkCommand::Add { link, .. }, _] = links() else {
            unreachable!("the first link command is an Add")
        };
        vec![
            RelayResponse::Failed(LeaderError::NotLeader { leader: Some((NodeId(1), 2)) }),
            RelayResponse::Failed(LeaderError::NotReady),
            RelayResponse::Done(CommandOutcome::Enqueued {
                seq: 1,
                accepted_ms: 2,
                duplicate: false,
            }),
            RelayResponse::Messages(vec![message()]),
            RelayResponse::Key { lease: Some(1), term: 2, key: Some(key) },
            RelayResponse::Revoked,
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
                epoch: Default::default(),
                version: 1,
                now_ms: 2,
                ranges: vec![RowRange::new("a", "b", 3)],
                rows: vec![("a".into(), "value".into())],
            }),
            RelayResponse::Done(CommandOutcome::Entities(EntityOutcome::Change(
                CommitOutcome::Duplicate(None),
            ))),
            RelayResponse::Changed(EntityChanges { last_seq: 1, entities: vec![entity()] }),
            RelayResponse::Located { nodes: vec![NodeId(1)], is_presence_visible: true },
            RelayResponse::MessageStatus(Some(MessageStatus::Delivered)),
            RelayResponse::Done(CommandOutcome::SenderNotAccepted),
            RelayResponse::Purged(1, Some(Slot(7))),
            RelayResponse::Devices { devices: vec![info], next: Some(mailbox()) },
            RelayResponse::Contact(AcceptPolicy::Contacted, Some(ContactState::Blocked)),
            RelayResponse::Done(CommandOutcome::Recovered { key_ids: vec![1] }),
            RelayResponse::Links(vec![link]),
            RelayResponse::QuotaAvailable(1),
            RelayResponse::SenderUsage(vec![UsageTotals {
                messages: 1,
                bytes: 2,
                ..UsageTotals::default()
            }]),
            RelayResponse::Accounts(vec![Account::user(2)]),
        ]
    }

    pub(crate) fn notices() -> Vec<RelayNotice> {
        let fence = Fence { shard: ShardId(1), term: 2 };
        let deliver = |payload| {
            let (session_id, generation, delivery_no) = (3, 4, 5);
            RelayNotice::Deliver(Deliver {
                session_id,
                generation,
                delivery_no,
                fence,
                unacknowledged: 1,
                payload,
            })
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
                accounts: vec![(
                    Account::user(3),
                    UsageTotals { messages: 40, ..UsageTotals::default() },
                )],
            }),
        ]
    }

    #[test]
    fn all_wire_messages_round_trip() {
        for request in requests() {
            let bytes = encode_outgoing(&request, 0);
            assert_eq!(bytes[0], 2, "the first byte should be the relay's service tag");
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
    fn call_signaling_messages_round_trip() {
        let (kind, payload) = (SignalKind::Offer, Bytes::from_static(&[1]));
        let signal = CallSignal { id: 1, mailbox: mailbox(), sender: 2, kind, payload };
        let notice = RelayNotice::Signal { session_id: 3, payload: signal.payload.clone() };
        assert_eq!(decode(&encode_outgoing(&notice, 0)[1..]), Some(notice));
        let confirm = RelayRequest::ConfirmCall { mailbox: mailbox(), caller: Some(2) };
        for request in [RelayRequest::Signal(Box::new(signal)), confirm] {
            assert_eq!(decode(&encode_outgoing(&request, 0)[1..]), Some(request));
        }
    }

    #[test]
    fn unknown_version_and_truncated_input_fail_to_decode() {
        let mut bytes =
            encode_outgoing(&RelayRequest::Links { mailbox: mailbox() }, 0)[1..].to_vec();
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
