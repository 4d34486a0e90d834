//! What a front door sees of the cluster.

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

/// Why the cluster did not do what a front door asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// The API key is unknown or revoked.
    #[error("the API key is not valid")]
    Unauthenticated,
    /// An operator has banned the device.
    #[error("the device is banned")]
    Banned,
    /// The device id belongs to another public key, or a known device must sign.
    #[error("the device id is taken")]
    DeviceTaken,
    /// The recovery code is not one of the device's, or does not count any more.
    #[error("the recovery code does not fit")]
    InvalidRecoveryCode,
    /// Signatures have set as many recovery codes as they may within two weeks.
    #[error("too many recovery codes were set lately")]
    TooManyRecoveryCodes,
    /// The device is linked with as many others as it may be.
    #[error("too many linked devices")]
    TooManyLinks,
    /// The same message id came before with another content.
    #[error("this message id was used for another content")]
    MessageConflict,
    /// The content exceeds [`crate::model::MAX_CONTENT_BYTES`].
    #[error("the content is too large")]
    TooLarge,
    /// The disks have no room for so much at the moment, or none for devices that are new; for small messages of others they
    /// have. Nothing was done.
    #[error("no room for large content, nor for new devices, try again later")]
    NoSpace,
    /// The recipient's mailbox is at its limit, or the sender has its share of it.
    #[error("the recipient's mailbox is full")]
    MailboxFull,
    /// As much of the sender waits for others as may, everywhere together. Nothing was done.
    #[error("too much of the sender waits to be read")]
    SenderQuotaExceeded,
    /// The recipient takes no messages from this sender.
    #[error("the recipient does not accept the message")]
    NotAccepted,
    /// The device names as many others as it may.
    #[error("too many contacts")]
    TooManyContacts,
    /// Too much is queued on this node: nothing was done, try again later.
    #[error("overloaded, try again later")]
    Overloaded,
    /// No quorum answered in time: nothing was done, or it is *unknown* whether it was done.
    /// Try again with the same message id.
    #[error("no quorum in time, try again with the same message id")]
    Unavailable,
    /// A disk failed under the request: it is *unknown* whether it was done.
    #[error("a node's storage failed, try again with the same message id")]
    Storage,
}

impl RelayError {
    /// Whether the same request may succeed later.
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

/// What the cluster pushes to a connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Push {
    /// Messages, in the order of delivery. Each takes one from the connection's window until the
    /// connection says [`Session::mark_delivered`].
    Messages(Vec<Arc<Message>>),
    /// Numbers that will never come, in one range.
    Skipped {
        /// The priority.
        priority: Priority,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
        /// Why: `"expired"` or `"cancelled"`.
        reason: &'static str,
    },
    /// A live frame, in the sender's front door's encoding.
    Ephemeral(Bytes),
    /// Close the connection.
    Close(CloseReason),
}

/// Why the cluster closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// Its API key was revoked.
    KeyRevoked,
    /// It reads too slowly.
    SlowReader,
    /// The node goes away: reconnect to any other.
    NodeRestarting,
    /// The cluster cannot serve it now.
    TryAgainLater,
}

/// Where a connection's pushes go: a bounded queue owned by the connection.
pub trait PushSink: Send + Sync + 'static {
    /// Takes a push without waiting, or hands it back when the connection's queue is full or gone.
    fn push(&self, push: Push) -> Result<(), Push>;

    /// Whether what is handed back is to come again after [`Session::resume_after`]. Else the connection is told to close.
    fn supports_backpressure(&self) -> bool {
        false
    }
}

/// A connection's side of its mailbox. Dropping it ends the subscription.
pub trait Session: Send + Sync + 'static {
    /// The connection has written these messages to its socket (*delivered*): frees its window.
    fn mark_delivered(&self, items: &[(Priority, u64)]);

    /// The device has these messages. Returns at once; the session repeats the acknowledgement
    /// until a majority has it. What was not offered to this connection is ignored. The answer is
    /// how many were taken up.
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

    /// After so long the connection has room for what it handed back, and for what follows.
    fn resume_after(&self, delay: Duration);

    /// Stores a message as [`Relay::send`] does, and keeps order: what a connection sends to one
    /// recipient in one priority is accepted in the order in which these futures were first polled,
    /// whatever dies meanwhile. All of it is under way at once; behind a message that nobody knows the
    /// outcome of nothing is accepted until that is settled.
    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>>;
}

/// How a node's cluster side does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RelayHealth {
    /// Every shard has a leader that a quorum follows, as far as this node knows.
    Online,
    /// Some shard has none, or this node's disk failed.
    Degraded,
    /// This node is going away.
    Draining,
}

/// What `status` tells.
#[derive(Clone, Debug)]
pub struct RelayStatus {
    /// See [`RelayHealth`].
    pub health: RelayHealth,
    /// Shards without a leader that a quorum follows.
    pub shards_without_leader: u32,
    /// Why this node is not ready to serve, in words for an operator; `None` when it is.
    pub not_ready_reason: Option<&'static str>,
}

/// The cluster as a front door sees it. Every call has a deadline, passed down and never reset.
pub trait Relay: Send + Sync + 'static {
    /// Creates a device or gives a known one a fresh key. Who comes without a proof gets one only as long as no key of
    /// the device was ever used; an id whose key nobody used for a week is anybody's again. The first signature ends
    /// what others got before.
    fn register(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Lets whoever has this public key register the device, whosever it was. All its keys end. Nothing happens where
    /// it was registered since `since_ms` (Unix epoch), when that was asked for.
    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Has a phone with a public key of its own take a device over by a recovery code: what waits there and what the
    /// device says of others stays, its keys, connections and the code end everywhere. Where it has the device already
    /// the code does nothing, and it is let in as [`Relay::register`] would.
    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Sets a device's recovery code. Safe to repeat.
    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Keeps an id for whoever has this public key, where nobody has it; it does not lapse. Answers whether it was free,
    /// and not kept for them already.
    ///
    /// # Errors
    /// [`RelayError::DeviceTaken`] where somebody else has it.
    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>>;

    /// Who holds this key. The first use of one ends all others, if nobody signed before.
    fn authenticate(
        &self,
        key: &ApiKey,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>>;

    /// Where a connection of `principal` goes on when this node goes away; `None` where no other
    /// node is known to serve, or has an address of its own: then to any other, with its key.
    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint>;

    /// The WebSocket addresses of nodes that serve, as their operators gave them; this one's first.
    fn websocket_urls(&self) -> Vec<String>;

    /// Takes a ticket, at once and without asking anybody. What the answer names may be shown its
    /// mailbox by [`Relay::connect`], which checks the key; before anything is done in its name
    /// [`Relay::verify_principal`] must have succeeded.
    ///
    /// # Errors
    /// [`RelayError::Unauthenticated`] for a ticket that is not for this node, expired, used or
    /// forged; [`RelayError::Unavailable`] where this node is in no cluster yet.
    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError>;

    /// Checks that the key behind a ticket still is one, as [`Relay::authenticate`] would.
    fn verify_principal(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Another API key for that of `principal`, which counts until the new one is used.
    fn rotate_key(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>>;

    /// Revokes the key of `principal` (all of the device's keys for [`RevokeScope::AllKeys`]), and answers once
    /// no node honours it any more. Live sockets get [`CloseReason::KeyRevoked`].
    fn revoke_keys(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Stores a message; answers once it is on disk on a majority.
    fn send(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Accepted, RelayError>>;

    /// Whether something may be kept, by the rules for messages: asked before anything of it is. Answers how long at
    /// most.
    ///
    /// # Errors
    /// Those of [`Relay::send`].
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

    /// Reads pending messages, the highest priority first, then the oldest; removes nothing.
    fn receive(
        &self,
        device: &DeviceId,
        options: FetchOptions,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>>;

    /// Forgets messages the device has; answers how many after a majority has that on disk.
    fn acknowledge(
        &self,
        device: &DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, RelayError>>;

    /// Changes whom a device takes messages and calls from. With `key_id` only while that API key is the device's, else
    /// [`RelayError::Unauthenticated`]: the id may have passed to another owner since the key was shown.
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// From whom a device takes messages in general, and what it says of one of them.
    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>>;

    /// Gives a device one side of a link; `public_key` is what it has proven. In place of another one to that device.
    /// Safe to repeat.
    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// Takes a device's side of a link away, by the link's number, if it has it.
    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>>;

    /// A device's sides of links.
    fn links(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>>;

    /// What became of a message; `None` where nobody remembers it: it was never accepted, or left its mailbox longer
    /// ago than ids are remembered.
    fn message_status(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>>;

    /// Takes a message back that was not delivered yet. The answer is what has become of it, as [`Relay::message_status`] says:
    /// [`MessageStatus::Cancelled`] where that was in time.
    fn cancel(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>>;

    /// The next device that wants to be woken: something waits for it, and no connection of it is open. Each is told on
    /// one node, once until it has come or ten minutes have passed.
    fn next_device_to_wake(&self) -> BoxFuture<'_, DeviceId>;

    /// Lists registered devices, some hundred at a time, from a cursor on.
    fn list_devices(
        &self,
        cursor: DeviceCursor,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>>;

    /// What there is to know of a device; `None` where it is not registered.
    fn device(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceInfo>, RelayError>>;

    /// What each of these devices has stored for others.
    fn sender_usage(
        &self,
        devices: &[DeviceId],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<SenderUsage>, RelayError>>;

    /// Ends all keys of a device and takes its registrations no more, or again. What waits of a banned one for others is
    /// dropped; the answer is how many messages that were.
    fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>>;

    /// Subscribes a connection to its device's mailbox: the backlog, then what arrives. `principal`
    /// comes from [`Relay::authenticate`]: the shard checks its key with every subscription, and a
    /// connection of an unregistered device is told [`CloseReason::KeyRevoked`]. `received` is what
    /// the device got over an earlier connection and did not see acknowledged: it is not pushed
    /// again, and may be acknowledged over this one.
    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session>;

    /// Forwards a frame to the recipient's live connections, if there are any.
    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>>;

    /// How this node does.
    fn status(&self) -> RelayStatus;

    /// What clients may do. Asked for every request: it costs next to nothing.
    fn client_policy(&self) -> ClientPolicy;

    /// What a device has in place of that.
    fn quota(&self, device: &DeviceId) -> Quota;

    /// Whether many people share this address, by what operators say: limits by address are higher for it.
    fn is_shared_address(&self, address: IpAddr) -> bool;

    /// By which servers calls get through home routers: those of STUN, and those of TURN.
    fn ice_server_urls(&self) -> [Vec<String>; 2];

    /// Whether operators let nobody in from this address.
    fn is_banned_address(&self, address: IpAddr) -> bool;
}

/// How much may be pushed to a connection and not yet be written by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryWindow {
    /// Messages.
    pub messages: u32,
    /// Bytes of content.
    pub bytes: u32,
}
