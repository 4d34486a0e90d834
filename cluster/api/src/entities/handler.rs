//! Who receives what entities are told.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use super::{EntityId, EntityKind, Row, Transaction, TxnError, row};

/// Why a domain did not take a message: shown to operators if it stays so. It names nobody, and says nothing
/// of what the message says.
pub type HandlerError = Box<dyn std::error::Error + Send + Sync>;

/// The domain panicked over a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its code panicked")]
pub struct HandlerPanicked;

/// A message that an entity was sent: by another one, or by itself, as a timer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntityMessage {
    /// Who sent it.
    pub from: EntityId,
    /// What it says.
    pub body: Bytes,
    /// Why it could not be read.
    decode_error: OnceLock<TxnError>,
}

impl EntityMessage {
    /// A message of `from`.
    pub fn new(from: EntityId, body: Bytes) -> Self {
        Self { from, body, decode_error: OnceLock::new() }
    }

    /// What it says.
    ///
    /// # Errors
    /// When it is of another type, or a newer format.
    pub fn decode<T: Row>(&self) -> Result<T, TxnError> {
        row::decode(&self.body).inspect_err(|error| {
            // The first reason stays.
            let _ = self.decode_error.set(*error);
        })
    }

    pub(super) fn decode_error(&self) -> Option<TxnError> {
        self.decode_error.get().copied()
    }
}

/// The rules of a kind of entity for what its entities are told.
pub trait EntityHandler: Send + Sync + 'static {
    /// Which kind.
    fn kind(&self) -> EntityKind;

    /// Whether its entities have thousands of rows: see [`Entities::for_large_entities`](super::Entities::for_large_entities).
    fn is_large(&self) -> bool {
        false
    }

    /// Takes a message. What this does to `rows` and that the message is taken are one change: it is done
    /// once, whatever dies. The next message for the entity waits for it.
    ///
    /// # Errors
    /// When it cannot be taken: it is tried some times more and then set aside, for an operator to see.
    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError>;
}

/// The domain of a kind whose entities nobody tells anything.
#[derive(Clone, Copy, Debug)]
pub struct NoopHandler(pub EntityKind);

impl EntityHandler for NoopHandler {
    fn kind(&self) -> EntityKind {
        self.0
    }

    fn on_message(&self, _: &mut Transaction<'_>, _: &EntityMessage) -> Result<(), HandlerError> {
        Err("nothing is told to it".into())
    }
}

/// The domains of a node. Cloning shares them.
#[derive(Clone, Default)]
pub struct HandlerRegistry(Arc<BTreeMap<EntityKind, Arc<dyn EntityHandler>>>);

/// Two domains declare one kind of entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("two domains declare entities of kind {}", .0.0)]
pub struct DuplicateKindError(pub EntityKind);

impl HandlerRegistry {
    /// These domains.
    ///
    /// # Errors
    /// When two declare the same kind.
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

    /// The domain of a kind.
    pub fn get(&self, kind: EntityKind) -> Option<&dyn EntityHandler> {
        self.0.get(&kind).map(AsRef::as_ref)
    }
}

impl fmt::Debug for HandlerRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
