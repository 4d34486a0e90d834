//! Requests with which a user manages received private messages, a Heliograph extension.

use crate::{Kind, MalformedMessage, PublicKey, Reference, parse_items};

/// A change to a user's inbox. It travels as a record that the server does not store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InboxRequest {
    /// Deletes the private messages with these ids. Other recipients keep their copies.
    Delete(Vec<Reference>),
    /// Rejects future private messages from these authors.
    Block(Vec<PublicKey>),
    /// Accepts private messages from these authors again.
    Unblock(Vec<PublicKey>),
}

impl InboxRequest {
    /// Maximum number of ids or keys in one request.
    pub const MAX_ITEMS: usize = 100;
    /// Maximum number of senders that one user can block. The stored list then takes about 1 MB.
    pub const MAX_BLOCKED_SENDERS: usize = 10_000;

    /// Parses the payload of a record of this kind.
    ///
    /// # Errors
    /// Returns [`MalformedMessage`] if the kind is not an inbox request, or the payload is not a
    /// list of record ids or keys.
    pub fn parse(kind: Kind, payload: &[u8]) -> Result<Self, MalformedMessage> {
        match kind {
            Kind::INBOX_DELETE => {
                let ids = parse_items(payload, Reference)?;
                let has_address = ids.iter().any(|id| id.as_address().is_some());
                if has_address { Err(MalformedMessage) } else { Ok(Self::Delete(ids)) }
            }
            Kind::INBOX_BLOCK => parse_items(payload, PublicKey).map(Self::Block),
            Kind::INBOX_UNBLOCK => parse_items(payload, PublicKey).map(Self::Unblock),
            _ => Err(MalformedMessage),
        }
    }

    /// Returns the kind of the record that carries this request.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Delete(_) => Kind::INBOX_DELETE,
            Self::Block(_) => Kind::INBOX_BLOCK,
            Self::Unblock(_) => Kind::INBOX_UNBLOCK,
        }
    }

    /// Returns the payload of the record that carries this request.
    pub fn payload(&self) -> Vec<u8> {
        match self {
            Self::Delete(ids) => ids.iter().flat_map(|id| id.0).collect(),
            Self::Block(keys) | Self::Unblock(keys) => keys.iter().flat_map(|key| key.0).collect(),
        }
    }

    /// Returns the number of ids or keys in the request.
    pub fn item_count(&self) -> usize {
        match self {
            Self::Delete(ids) => ids.len(),
            Self::Block(keys) | Self::Unblock(keys) => keys.len(),
        }
    }
}
