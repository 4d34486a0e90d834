//! Entity ids and idempotency keys.

use serde::{Deserialize, Serialize};

use crate::model::{DeviceId, EntityKey, IdError};

/// The type of an entity. Kind numbers are stored in rows and must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EntityKind(pub u16);

/// The id of an entity: a kind, and a key that is unique within that kind.
///
/// Only the key determines the shard, and it is hashed like a device id. An entity whose key is a
/// device id is therefore on the same shard as that device's mailbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntityId {
    /// The entity's kind.
    pub kind: EntityKind,
    /// The entity's key, unique within its kind.
    pub key: EntityKey,
}

impl EntityId {
    /// Creates an entity id from a kind and a key.
    ///
    /// # Errors
    /// Fails if the key is empty, is longer than [`crate::model::MAX_ENTITY_KEY_BYTES`], or
    /// contains control characters.
    pub fn new(kind: EntityKind, key: &str) -> Result<Self, IdError> {
        Ok(Self { kind, key: EntityKey::new(key)? })
    }

    /// Returns the id of a device's entity of the given kind.
    pub fn for_device(kind: EntityKind, device: &DeviceId) -> Self {
        Self { kind, key: device.into() }
    }
}

/// A key that identifies a request, so that a retry is recognized as the same request. The key is
/// either generated before the first attempt, or derived from a name that the client chose.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
// Keeps the key out of logs.
#[derive(derive_more::Debug)]
#[debug("IdempotencyKey")]
pub struct IdempotencyKey(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl IdempotencyKey {
    /// The last bytes of a generated key, which shards keep briefly. They leave 96 random bits,
    /// and match one in 4 billion derived keys.
    pub const GENERATED_SUFFIX: [u8; 4] = *b"once";

    /// Derives a key from `owner` and a client-chosen `name`, such as an `Idempotency-Key` header.
    ///
    /// The hash is keyed with a cluster `secret`, so a client cannot produce another client's key.
    pub fn derive(secret: &[u8; 32], owner: &str, name: &str) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(secret);
        // The length prefix makes the boundary between `owner` and `name` unambiguous.
        hasher.update(&(owner.len() as u64).to_le_bytes());
        hasher.update(owner.as_bytes());
        hasher.update(name.as_bytes());
        Self(truncate_hash(&hasher.finalize()))
    }
}

/// The request or message that caused a change to an entity. Two changes with the same cause are
/// treated as duplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ChangeCause {
    /// A request with this idempotency key.
    Request(IdempotencyKey),
    /// The inbox message with this number. The change removes it from the inbox.
    Message(u64),
    /// The change comes from a call to [`super::Entities::ensure`]. The idempotency key of such a
    /// call is not stored. A duplicate of the change is still rejected, because the first change
    /// has increased the entity's version.
    Ensure(IdempotencyKey),
}

impl ChangeCause {
    /// Derives an id for a transaction. `number` distinguishes the ids that one transaction
    /// generates. The id is globally unique, and stays the same if the transaction runs again.
    pub(super) fn derive_id(self, entity: &EntityId, number: u32) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new();
        match self {
            Self::Request(key) | Self::Ensure(key) => hasher.update(&key.0),
            // Message numbers are unique only within a shard, so hash the entity key too.
            Self::Message(number) => {
                hasher.update(&number.to_le_bytes()).update(entity.key.as_str().as_bytes())
            }
        };
        hasher.update(&entity.kind.0.to_le_bytes()).update(&number.to_le_bytes());
        truncate_hash(&hasher.finalize())
    }
}

fn truncate_hash(hash: &blake3::Hash) -> [u8; 16] {
    let (prefix, _) = hash.as_bytes().split_first_chunk().expect("a BLAKE3 hash has 32 bytes");
    *prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_key_depends_on_secret_owner_and_name() {
        let id = |owner, name| IdempotencyKey::derive(&[1; 32], owner, name);
        assert_eq!(id("alice", "order 1"), id("alice", "order 1"));
        assert_ne!(id("alice", "order 1"), id("bob", "order 1"));
        assert_ne!(id("alice", "order 1"), id("aliceo", "rder 1"));
        assert_ne!(id("alice", "order 1"), IdempotencyKey::derive(&[2; 32], "alice", "order 1"));
    }
}
