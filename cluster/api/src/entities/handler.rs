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
        handler: &EntityHandler,
        txn: &mut Transaction<'_>,
    ) -> Result<(), HandlerError> {
        if let Some(owner) = self.owner {
            txn.charge_to(owner);
        }
        txn.is_handler = true;
        (handler.on_message)(txn, self)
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
#[derive(Clone, Copy, Debug)]
pub struct EntityHandler {
    /// The entity kind that this handler serves.
    pub kind: EntityKind,
    /// A plural name for the rows of this kind, which operators see before they delete them.
    pub name: &'static str,
    /// Whether entities of this kind can have thousands of rows. See
    /// [`Entities::for_large_entities`](super::Entities::for_large_entities).
    pub is_large: bool,
    /// The treatment of rows of this kind when their owner's data is deleted.
    pub on_deletion: OnDeletion,
    /// Processes a message.
    ///
    /// The transaction's writes and the removal of the message commit atomically, so each message
    /// takes effect exactly once, even after a crash. An entity processes one message at a time.
    ///
    /// If the function returns an error, the message is retried several times and then
    /// dead-lettered.
    pub on_message: fn(&mut Transaction<'_>, &EntityMessage) -> Result<(), HandlerError>,
}

impl EntityHandler {
    /// Returns the handler for a kind of small entities that receive no messages. It rejects every
    /// message.
    pub const fn without_messages(
        kind: EntityKind,
        name: &'static str,
        on_deletion: OnDeletion,
    ) -> Self {
        Self { kind, name, is_large: false, on_deletion, on_message: reject_message }
    }
}

fn reject_message(_: &mut Transaction<'_>, _: &EntityMessage) -> Result<(), HandlerError> {
    Err("entities of this kind do not accept messages".into())
}

/// A node's entity handlers, by kind. Clones share the same handlers.
#[derive(Clone, Default)]
pub struct HandlerRegistry(Arc<BTreeMap<EntityKind, EntityHandler>>);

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
        handlers: impl IntoIterator<Item = EntityHandler>,
    ) -> Result<Self, DuplicateKindError> {
        let mut by_kind = BTreeMap::new();
        for handler in handlers {
            let kind = handler.kind;
            if by_kind.insert(kind, handler).is_some() {
                return Err(DuplicateKindError(kind));
            }
        }
        Ok(Self(Arc::new(by_kind)))
    }

    /// Returns the handler for an entity kind.
    pub fn get(&self, kind: EntityKind) -> Option<&EntityHandler> {
        self.0.get(&kind)
    }
}

impl fmt::Debug for HandlerRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
