//! The relay interface, through which frontends manage devices and send and receive messages.

mod device;
mod message;

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::{device::*, message::*};
use crate::{
    Quota,
    client_policy::ClientPolicy,
    device_link::DeviceLink,
    model::{DeviceId, Message, Priority},
    recovery_codes::{RecoveryCode, RecoveryProof},
};

/// An error from a [`Relay`] operation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// The API key is unknown or revoked.
    #[error("the API key is not valid")]
    Unauthenticated,
    /// An operator has banned the device.
    #[error("the device is banned")]
    Banned,
    /// The device id belongs to another public key, or the existing device must sign the request.
    #[error("the device id is taken")]
    DeviceTaken,
    /// The recovery code does not belong to the device or is no longer valid.
    #[error("the recovery code is not valid")]
    InvalidRecoveryCode,
    /// Signed requests have set the maximum number of recovery codes within two weeks.
    #[error("too many recovery codes were set recently")]
    TooManyRecoveryCodes,
    /// The device has the maximum number of linked devices.
    #[error("too many linked devices")]
    TooManyLinks,
    /// The message id was already used with different content.
    #[error("this message id was already used with different content")]
    MessageConflict,
    /// The content exceeds [`crate::model::MAX_CONTENT_BYTES`].
    #[error("the content is too large")]
    TooLarge,
    /// Disk space is too low for large content or for new devices. Small messages from established
    /// devices are still accepted. Nothing was stored.
    #[error("not enough disk space for large content or new devices, try again later")]
    NoSpace,
    /// The recipient's mailbox is full, or the sender has used up its share of the mailbox.
    #[error("the recipient's mailbox is full")]
    MailboxFull,
    /// The sender has reached its cluster-wide quota of pending messages. Nothing was stored.
    #[error("the sender's quota for pending messages is exceeded")]
    SenderQuotaExceeded,
    /// The recipient does not accept messages from this sender.
    #[error("the recipient does not accept the message")]
    NotAccepted,
    /// The device has the maximum number of contacts.
    #[error("too many contacts")]
    TooManyContacts,
    /// Too many requests are queued on this node. Nothing was changed. Retry later.
    #[error("the node is overloaded, try again later")]
    Overloaded,
    /// No quorum responded in time, so the request may or may not have been applied. Retry with the
    /// same message id.
    #[error("timed out waiting for a quorum, retry with the same message id")]
    Unavailable,
    /// A disk failed during the request, so the request may or may not have been applied.
    #[error("a node's storage failed, try again with the same message id")]
    Storage,
}

impl RelayError {
    /// Returns `true` if retrying the same request may succeed.
    pub fn is_retryable(&self) -> bool {
        matches!(
            self,
            Self::Overloaded
                | Self::Unavailable
                | Self::Storage
                | Self::MailboxFull
                | Self::SenderQuotaExceeded
                | Self::NoSpace
        )
    }
}

/// An event that the cluster pushes to a client connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Push {
    /// Messages in delivery order. Each counts against the connection's delivery window until the
    /// connection calls [`Session::mark_delivered`].
    Messages(Vec<Arc<Message>>),
    /// A range of sequence numbers that will never be delivered.
    Skipped {
        /// The priority of the skipped messages.
        priority: Priority,
        /// The first skipped sequence number.
        from: u64,
        /// The last skipped sequence number.
        to: u64,
        /// The reason for the gap: `"expired"` or `"cancelled"`.
        reason: &'static str,
    },
    /// An ephemeral frame, encoded by the sender's frontend.
    Ephemeral(Bytes),
    /// A request to close the connection.
    Close(CloseReason),
}

/// The reason why the cluster closes a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// The connection's API key was revoked.
    KeyRevoked,
    /// The client reads too slowly.
    SlowReader,
    /// The node is shutting down. The client should reconnect to another node.
    NodeRestarting,
    /// The cluster cannot serve the connection at the moment.
    TryAgainLater,
}

/// A connection's bounded queue for pushes from the cluster.
pub trait PushSink: Send + Sync + 'static {
    /// Enqueues a push without blocking. Returns the push as an error if the queue is full or
    /// closed.
    fn push(&self, push: Push) -> Result<(), Push>;

    /// Returns `true` if a rejected push should be retried after [`Session::resume_after`].
    /// Otherwise a full queue closes the connection.
    fn supports_backpressure(&self) -> bool {
        false
    }
}

/// A connection's subscription to a mailbox. Dropping it unsubscribes.
pub trait Session: Send + Sync + 'static {
    /// Reports that the connection has written these messages to its socket, which frees space in
    /// its delivery window.
    fn mark_delivered(&self, items: &[(Priority, u64)]);

    /// Acknowledges messages and returns the number of acknowledgements that were accepted.
    ///
    /// Messages that were not offered to this connection are ignored. The call returns immediately,
    /// and the session retries until the acknowledgement is committed.
    fn acknowledge(&self, items: &[AckItem]) -> u32;

    /// Reports that the device's WebSocket library has these messages, although the application
    /// may have missed them.
    ///
    /// The messages become *retained*. They are not pushed again and no longer count against their
    /// senders' quotas, but [`Relay::receive`] returns them until they are acknowledged, until the
    /// `pong-retention` setting has passed, or until the mailbox needs the space. While the feature
    /// `RetainedMessages` is disabled, they stay pending instead.
    ///
    /// Returns at once. The session retries until the change is committed.
    fn retain(&self, items: &[(Priority, u64)]);

    /// Retries the rejected pushes and resumes delivery after `delay`.
    fn resume_after(&self, delay: Duration);

    /// Stores a message like [`Relay::send`], but preserves the connection's send order.
    ///
    /// Messages with the same recipient and priority are accepted in the order in which their
    /// futures were first polled, even if nodes crash. Sends are pipelined. If the outcome of one
    /// message is unknown, later messages are not accepted until it is resolved.
    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>>;
}

/// The health of the relay, as seen by this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RelayHealth {
    /// Every shard has a leader with a quorum, as far as this node knows.
    Online,
    /// A shard has no leader with a quorum, or this node's disk has failed.
    Degraded,
    /// This node is shutting down.
    Draining,
}

/// The result of [`Relay::status`].
#[derive(Clone, Debug)]
pub struct RelayStatus {
    /// The health of the relay, as seen by this node.
    pub health: RelayHealth,
    /// The number of shards that have no leader with a quorum.
    pub shards_without_leader: u32,
    /// The reason why this node is not ready, written for an operator. `None` if the node is ready.
    pub not_ready_reason: Option<&'static str>,
}

/// Device and mailbox operations for frontends. A call's deadline also applies to all nested
/// requests.
pub trait Relay: Send + Sync + 'static {
    /// Registers a device, or issues a new API key to an existing one.
    ///
    /// A request without proof succeeds only until one of the device's API keys has been used. If
    /// no key is used within a week, the id becomes available again. The first signed registration
    /// revokes the keys issued before it.
    fn register(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Assigns a device id to a new public key, regardless of its current owner, and revokes all
    /// its API keys.
    ///
    /// Does nothing if the device was registered after `since_ms`, the time of the request in
    /// milliseconds since the Unix epoch.
    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Transfers a device to a new public key with a recovery code.
    ///
    /// Pending messages and contacts are kept. The old API keys, open connections and the code are
    /// revoked. If the public key already owns the device, the code is ignored and the call behaves
    /// like [`Relay::register`].
    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Sets a device's recovery code. Safe to retry.
    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Reserves a free device id for a public key. The reservation does not expire.
    ///
    /// Returns `true` if the id was free, and `false` if it already belonged to this key.
    ///
    /// # Errors
    /// Returns [`RelayError::DeviceTaken`] if the id belongs to another key.
    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>>;

    /// Returns the device that owns an API key. If the device has never signed a registration, the
    /// first use of a key revokes its other keys.
    fn authenticate(
        &self,
        key: &ApiKey,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>>;

    /// Returns the node at which a client should resume its connection when this node shuts down.
    ///
    /// Returns `None` if no other ready node has its own address. The client then reconnects to any
    /// node with its API key.
    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint>;

    /// Returns the configured WebSocket URLs of all ready nodes, starting with this node.
    fn websocket_urls(&self) -> Vec<String>;

    /// Redeems a resume ticket locally, without contacting other nodes.
    ///
    /// The returned principal may be passed to [`Relay::connect`], which checks its API key. Any
    /// other action requires a successful [`Relay::verify_principal`] first.
    ///
    /// # Errors
    /// Returns [`RelayError::Unauthenticated`] if the ticket is expired, used, forged or for
    /// another node. Returns [`RelayError::Unavailable`] if this node is not part of a cluster yet.
    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError>;

    /// Checks that the API key for which a resume ticket was issued is still valid.
    fn verify_principal(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Issues a replacement for the principal's API key. The old key stays valid until the new key
    /// is first used.
    fn rotate_key(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Revokes the principal's API key, or all of the device's keys for [`RevokeScope::AllKeys`].
    ///
    /// Returns when no node accepts the keys any more. Open connections are closed with
    /// [`CloseReason::KeyRevoked`].
    fn revoke_keys(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Stores a message and waits until it is on disk on a majority of replicas.
    fn send(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Accepted, RelayError>>;

    /// Checks whether the recipient would accept a file of this size, before any of it is uploaded.
    /// Returns the longest allowed retention time.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Relay::send`], such as [`RelayError::MailboxFull`] or
    /// [`RelayError::NotAccepted`].
    fn check_quota(
        &self,
        request: QuotaCheck,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>>;

    /// Returns how full this node's disk is, in percent.
    ///
    /// Frontends that store data permanently use this to leave space for messages. The result is 0
    /// if the usage is unknown, or if the operator has turned off limits based on disk usage.
    fn disk_used_percent(&self) -> u8;

    /// Returns pending messages without removing them, ordered by highest priority and then by age.
    fn receive(
        &self,
        device: &DeviceId,
        options: FetchOptions,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>>;

    /// Deletes messages that the device has received. Returns their number after the deletion is
    /// committed.
    fn acknowledge(
        &self,
        device: &DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, RelayError>>;

    /// Changes which senders a device accepts messages and calls from.
    ///
    /// If `key_id` is set and that API key is no longer valid, the call fails with
    /// [`RelayError::Unauthenticated`]. This protects a new owner who took over the id after the
    /// request was authenticated.
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Returns a device's accept policy, and whether it has approved or blocked `contact`.
    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>>;

    /// Stores one side of a device link, replacing any link to the same device. The caller must
    /// have verified `public_key`. Safe to retry.
    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Removes the device's side of the link with this id, if it exists.
    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Returns a device's links to other devices.
    fn links(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>>;

    /// Returns a message's status. Returns `None` if the message was never accepted, or left its
    /// mailbox longer ago than the deduplication window.
    fn message_status(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>>;

    /// Cancels a message that has not been delivered yet. Returns the resulting status, which is
    /// [`MessageStatus::Cancelled`] on success.
    fn cancel(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>>;

    /// Waits for the next device that needs a push notification because it has pending messages and
    /// no open connection.
    ///
    /// Each device is reported on only one node, and not again until it connects or 10 minutes have
    /// passed.
    fn next_device_to_wake(&self) -> BoxFuture<'_, DeviceId>;

    /// Returns a page of registered devices (up to a few hundred), starting at `cursor`.
    fn list_devices(
        &self,
        cursor: DeviceCursor,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>>;

    /// Returns information about a device, or `None` if it is not registered.
    fn device(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceInfo>, RelayError>>;

    /// Returns the number and size of the pending messages that each device has sent.
    fn sender_usage(
        &self,
        devices: &[DeviceId],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<SenderUsage>, RelayError>>;

    /// Bans or unbans a device, and revokes all its API keys.
    ///
    /// A banned device cannot register, and the pending messages that it sent are deleted. Returns
    /// the number of deleted messages.
    fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>>;

    /// Subscribes a connection to its device's mailbox. The backlog is pushed first, then new
    /// messages.
    ///
    /// `principal` comes from [`Relay::authenticate`]. The shard checks its API key on every
    /// subscription, and closes the connection of an unregistered device with
    /// [`CloseReason::KeyRevoked`].
    ///
    /// `received` lists unacknowledged messages that the device got on an earlier connection. They
    /// are not pushed again and can be acknowledged on this connection.
    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session>;

    /// Forwards an ephemeral frame to the recipient's open connections, if any.
    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>>;

    /// Returns this node's health and readiness.
    fn status(&self) -> RelayStatus;

    /// Returns the current client policy. The call is cheap enough to make for every request.
    fn client_policy(&self) -> ClientPolicy;

    /// Returns a device's overrides of the default limits.
    fn quota(&self, device: &DeviceId) -> Quota;

    /// Returns `true` if the operator has marked this IP address as shared by many users, which
    /// raises its limits.
    fn is_shared_address(&self, address: IpAddr) -> bool;

    /// Returns the STUN server URLs and the TURN server URLs that calls use for NAT traversal.
    fn ice_server_urls(&self) -> [Vec<String>; 2];

    /// Returns `true` if the operator has banned this IP address.
    fn is_banned_address(&self, address: IpAddr) -> bool;
}

/// The limit on messages that have been pushed to a connection but not yet written to its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryWindow {
    /// Maximum number of messages in the window.
    pub messages: u32,
    /// Maximum total content size in the window, in bytes.
    pub bytes: u32,
}
