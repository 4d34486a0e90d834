//! What names an entity, and what a change happens for.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::model::{DeviceId, EntityKey, IdError};

/// A domain's kind of entity. Numbers are never reused: they are in rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct EntityKind(pub u16);

/// An entity: a kind, and a key that is unique within it.
///
/// Where it lives follows from the key alone, hashed as device ids are: entities of any kind whose key is
/// a device's id stand beside the device's mailbox.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntityId {
    /// The kind.
    pub kind: EntityKind,
    /// The key.
    pub key: EntityKey,
}

impl EntityId {
    /// The entity of this kind under `key`.
    ///
    /// # Errors
    /// When the key is empty, longer than [`crate::model::MAX_ENTITY_KEY_BYTES`], or has control characters.
    pub fn new(kind: EntityKind, key: &str) -> Result<Self, IdError> {
        Ok(Self { kind, key: EntityKey::new(key)? })
    }

    /// The entity of this kind that belongs to a device.
    pub fn for_device(kind: EntityKind, device: &DeviceId) -> Self {
        Self { kind, key: device.into() }
    }
}

/// Names one thing that somebody wants done, however often it is asked for: drawn before the first
/// attempt, or made of what a client calls it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdempotencyKey(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl IdempotencyKey {
    /// The id of what `who` calls `name`, such as the `Idempotency-Key` of a request. `key` is a secret of
    /// the cluster, so that nobody can name what another one does.
    pub fn derive(secret: &[u8; 32], owner: &str, name: &str) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(secret);
        // With its length: no end of one part passes for the beginning of the next.
        hasher.update(&(owner.len() as u64).to_le_bytes());
        hasher.update(owner.as_bytes());
        hasher.update(name.as_bytes());
        Self(truncate_hash(&hasher.finalize()))
    }
}

impl fmt::Debug for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Once")
    }
}

/// What a change happens for: a known one is not done again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ChangeCause {
    /// Somebody asked.
    #[serde(rename = "Once")]
    Request(IdempotencyKey),
    /// The entity's message of this number, which the change takes out of its inbox.
    Message(u64),
    /// Somebody wants rows to be a certain way ([`super::Entities::ensure`]). It is not remembered: the version that
    /// was read keeps a copy from being done again.
    #[serde(rename = "Ensured")]
    Ensure(IdempotencyKey),
}

impl ChangeCause {
    /// The `number`th id drawn by a change: the same in every run, and no other change's.
    pub(super) fn derive_id(self, entity: &EntityId, number: u32) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new();
        match self {
            Self::Request(key) | Self::Ensure(key) => hasher.update(&key.0),
            // Numbers count for each shard alone.
            Self::Message(number) => {
                hasher.update(&number.to_le_bytes()).update(entity.key.as_str().as_bytes())
            }
        };
        hasher.update(&entity.kind.0.to_le_bytes()).update(&number.to_le_bytes());
        truncate_hash(&hasher.finalize())
    }
}

fn truncate_hash(hash: &blake3::Hash) -> [u8; 16] {
    let (prefix, _) = hash.as_bytes().split_first_chunk().expect("a hash is 32 bytes");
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
