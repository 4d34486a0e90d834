//! The interface for sending messages to devices and receiving messages from mailboxes.

use std::{sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::{
    Accepted, AckItem, DeliveryWindow, EphemeralFrame, EphemeralOutcome, FetchOptions, MessageRef,
    MessageStatus, NewMessage, Principal, PushSink, QuotaCheck, RelayError, Session,
};
use crate::model::{DeviceId, Message, Priority};

/// Stores messages in mailboxes and delivers them to devices.
pub trait Messaging: Send + Sync + 'static {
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
    /// Fails for the same reasons as [`Messaging::send`], such as [`RelayError::MailboxFull`] or
    /// [`RelayError::NotAccepted`].
    fn check_quota(
        &self,
        request: QuotaCheck,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>>;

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

    /// Returns a message's delivery status. Returns `None` if the message was never accepted. Also
    /// returns `None` if the message has left its mailbox and the time for which message ids are
    /// remembered (the deduplication window) has passed.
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
    /// Each device is reported on only one node, and not again until it connects, reads its mailbox
    /// or 10 minutes have passed.
    fn next_device_to_wake(&self) -> BoxFuture<'_, DeviceId>;

    /// Subscribes a connection to its device's mailbox. The backlog is pushed first, then new
    /// messages. If the device has several connections, only the newest one gets messages.
    ///
    /// `principal` comes from [`crate::Auth::authenticate`]. The shard checks its API key on every
    /// subscription, and closes the connection of an unregistered device with
    /// [`crate::CloseReason::KeyRevoked`].
    ///
    /// `received` lists unacknowledged messages that the device got on an earlier connection. They
    /// are not pushed again and can be acknowledged on this connection with [`AckItem::Seq`].
    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session>;

    /// Forwards a frame of live data, such as call audio, to the recipient's open connections. The
    /// frame is never stored.
    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>>;
}
