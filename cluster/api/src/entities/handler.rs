//! Handlers for entity messages and timers.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use super::{
    EntityId, EntityKind, OnDeletion, Row, Transaction, TxnError, message_owner::split_owner, row,
};
use crate::storage::StorageOwner;

/// An error from an entity handler. Operators see it if the message is dead-lettered, so it must
/// not contain identities or message contents.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// An entity handler panicked while processing a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the entity handler panicked")]
pub struct HandlerPanicked;

/// A message from another entity, or from one of the entity's own timers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntityMessage {
    /// The entity that sent the message.
    pub from: EntityId,
    /// The encoded message.
    pub body: Bytes,
    /// The owner of the transaction that sent the message or set the timer.
    owner: Option<StorageOwner>,
    /// The first error that occurred while decoding the message body, if any.
    decode_error: OnceLock<TxnError>,
}

impl EntityMessage {
    /// Creates a message sent by the entity `from`.
    pub fn new(from: EntityId, body: Bytes) -> Self {
        let (owner, body) = match split_owner(&body) {
            Some((owner, rest)) => (Some(owner), body.slice_ref(rest)),
            None => (None, body),
        };
        Self { from, body, owner, decode_error: OnceLock::new() }
    }

    /// Runs `handler` on the message, and charges its writes to the client that caused the message.
    ///
    /// # Errors
    /// Returns the handler's error.
    pub fn handle(
        &self,
        handler: &dyn EntityHandler,
        txn: &mut Transaction<'_>,
    ) -> Result<(), HandlerError> {
        if let Some(owner) = self.owner {
            txn.charge_to(owner);
        }
        txn.is_handler = true;
        handler.on_message(txn, self)
    }

    /// Decodes the message body.
    ///
    /// # Errors
    /// Fails if the body has a different type or a newer format.
    pub fn decode<T: Row>(&self) -> Result<T, TxnError> {
        row::decode(&self.body).inspect_err(|error| {
            // Remember only the first decoding error. `set` fails if an error is already stored,
            // and that failure is ignored.
            let _ = self.decode_error.set(*error);
        })
    }

    pub(super) fn decode_error(&self) -> Option<TxnError> {
        self.decode_error.get().copied()
    }
}

/// Processes the messages and timers of one entity kind.
pub trait EntityHandler: Send + Sync + 'static {
    /// Returns the entity kind that this handler serves.
    fn kind(&self) -> EntityKind;

    /// Returns a plural name for the rows of this kind, which operators see before they delete them.
    fn name(&self) -> &'static str;

    /// Returns `true` if entities of this kind can have thousands of rows. See
    /// [`Entities::for_large_entities`](super::Entities::for_large_entities).
    fn is_large(&self) -> bool {
        false
    }

    /// Returns what happens to rows of this kind when their owner's data is deleted.
    fn on_deletion(&self) -> OnDeletion;

    /// Processes a message.
    ///
    /// The writes to `txn` and the removal of the message commit atomically, so each message takes
    /// effect exactly once, even after a crash. An entity processes one message at a time.
    ///
    /// # Errors
    /// If the handler returns an error, the message is retried several times and then
    /// dead-lettered.
    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError>;
}

/// The handler for an entity kind that receives no messages. It rejects every message.
#[derive(Clone, Copy, Debug)]
pub struct NoopHandler(pub EntityKind, pub &'static str, pub OnDeletion);

impl EntityHandler for NoopHandler {
    fn kind(&self) -> EntityKind {
        self.0
    }

    fn name(&self) -> &'static str {
        self.1
    }

    fn on_deletion(&self) -> OnDeletion {
        self.2
    }

    fn on_message(&self, _: &mut Transaction<'_>, _: &EntityMessage) -> Result<(), HandlerError> {
        Err("entities of this kind do not accept messages".into())
    }
}

/// A node's entity handlers, by kind. Clones share the same handlers.
#[derive(Clone, Default)]
pub struct HandlerRegistry(Arc<BTreeMap<EntityKind, Arc<dyn EntityHandler>>>);

/// Two handlers were registered for the same entity kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("two handlers are registered for entity kind {}", .0.0)]
pub struct DuplicateKindError(pub EntityKind);

impl HandlerRegistry {
    /// Creates a registry from the given handlers.
    ///
    /// # Errors
    /// Returns [`DuplicateKindError`] if two handlers serve the same kind.
    pub fn new(
        handlers: impl IntoIterator<Item = Arc<dyn EntityHandler>>,
    ) -> Result<Self, DuplicateKindError> {
        let mut by_kind = BTreeMap::new();
        for handler in handlers {
            let kind = handler.kind();
            if by_kind.insert(kind, handler).is_some() {
                return Err(DuplicateKindError(kind));
            }
        }
        Ok(Self(Arc::new(by_kind)))
    }

    /// Returns the handler for an entity kind.
    pub fn get(&self, kind: EntityKind) -> Option<&dyn EntityHandler> {
        self.0.get(&kind).map(AsRef::as_ref)
    }
}

impl fmt::Debug for HandlerRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
