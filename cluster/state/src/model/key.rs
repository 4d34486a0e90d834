//! Routing keys: a device id is hashed to a mailbox key, which determines its slot and shard.

use std::hash::{BuildHasherDefault, Hasher};

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};

use super::{DeviceId, EntityKey};

/// Number of slots in a cluster. It never changes, so that shards can be split along slot
/// boundaries.
pub const SLOT_COUNT: u16 = 4096;

/// One of the 4,096 partitions of the key space. Each mailbox is hashed to a slot, and each slot
/// belongs to one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Slot(pub u16);

impl Slot {
    /// Returns the smallest mailbox key in this slot (partition of the key space).
    pub fn first_mailbox(self) -> MailboxKey {
        let mut key = [0; 16];
        key[..2].copy_from_slice(&(self.0 << 4).to_be_bytes());
        MailboxKey(key)
    }
}

/// The id of a shard, which is a Raft group that stores a part of all mailboxes and other data.
/// Shard `n` has the group id `n + 1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ShardId(pub u16);

/// The identifier of a mailbox in storage and between nodes: the first 16 bytes of the keyed BLAKE3
/// hash of its device id.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Debug,
)]
#[debug("mailbox in slot {}", self.slot().0)]
pub struct MailboxKey(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl MailboxKey {
    /// Returns the mailbox's slot, which is the first 12 bits of its key.
    pub fn slot(&self) -> Slot {
        Slot(u16::from_be_bytes([self.0[0], self.0[1]]) >> 4)
    }
}

/// A hash map keyed by mailbox. It has no random seed, so iteration order is reproducible in
/// simulations.
pub type MailboxMap<V> = HashMap<MailboxKey, V, BuildHasherDefault<MailboxKeyHasher>>;

/// The hasher for [`MailboxMap`], which uses the last 8 bytes of a mailbox key as its hash.
///
/// Mailbox keys are already keyed hashes, so an attacker cannot force collisions.
#[derive(Clone, Debug, Default)]
pub struct MailboxKeyHasher(u64);

impl Hasher for MailboxKeyHasher {
    fn write(&mut self, bytes: &[u8]) {
        if let Some((_, tail)) = bytes.split_last_chunk() {
            self.0 = u64::from_le_bytes(*tail);
        }
    }

    fn write_usize(&mut self, _length: usize) {}

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Hashes device ids with the cluster's routing key. This hides device ids in row keys and prevents
/// an attacker from targeting one slot.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
#[debug("RoutingHasher")]
pub struct RoutingHasher {
    #[serde(with = "serde_bytes")]
    key: [u8; 32],
}

impl RoutingHasher {
    /// Creates a hasher from the cluster's routing key.
    pub fn new(key: [u8; 32]) -> Self {
        Self { key }
    }

    /// Returns the mailbox key of a device.
    pub fn mailbox(&self, device: &DeviceId) -> MailboxKey {
        self.hash(device.as_str())
    }

    /// Returns the slot (partition of the key space) that stores the entities with this key. If the
    /// key equals a device id, the entities are in the same slot as that device's mailbox.
    pub fn slot(&self, key: &EntityKey) -> Slot {
        self.hash(key.as_str()).slot()
    }

    fn hash(&self, text: &str) -> MailboxKey {
        let hash = blake3::keyed_hash(&self.key, text.as_bytes());
        let mut key = [0; 16];
        key.copy_from_slice(&hash.as_bytes()[..16]);
        MailboxKey(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_entities_share_slot_with_mailbox() {
        let hasher = RoutingHasher::new([3; 32]);
        let device = DeviceId::new("phone").unwrap();
        assert_eq!(hasher.slot(&EntityKey::from(&device)), hasher.mailbox(&device).slot());
        assert_eq!(hasher.slot(&EntityKey::new("phone").unwrap()), hasher.mailbox(&device).slot());
    }
}
