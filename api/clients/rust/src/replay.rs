//! Detection of envelopes that a relay delivers again, with bounded state.
//!
//! `docs/reference/encryption.md` specifies the rules and the encoding of a record.

use ring::digest::{SHA256, digest};

use crate::EnvelopeKind;

/// Maximum number of items in a record. It exceeds the 2,500 messages that one sender may have in a
/// mailbox, so an app can acknowledge them in any order.
const MAX_ITEMS: usize = 4096;

/// The identity of one message or file in a [`ReplayRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplayItem {
    sent_at_ms: u64,
    hash: u64,
}

impl ReplayItem {
    /// Creates the item for an envelope from its authenticated kind, id and time.
    pub fn new(kind: EnvelopeKind, message_id: &str, sent_at_ms: u64) -> Self {
        let hash = digest(&SHA256, format!("{}\n{message_id}", kind.name()).as_bytes());
        let hash = hash.as_ref().first_chunk().expect("a SHA-256 hash is longer than 8 bytes");
        Self { sent_at_ms, hash: u64::from_be_bytes(*hash) }
    }
}

/// The result of comparing an envelope with a [`ReplayRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The app has never acknowledged the envelope.
    New,
    /// The app has acknowledged the envelope before.
    Replay,
    /// The envelope is older than the record, so it may be a replay.
    TooOld,
}

/// The most recent messages and files of one contact that the app has acknowledged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayRecord {
    /// The time of the newest evicted item.
    floor_ms: u64,
    /// The items in ascending order.
    items: Vec<ReplayItem>,
}

impl ReplayRecord {
    /// Returns whether the app has acknowledged `item` before.
    pub fn check(&self, item: ReplayItem) -> Freshness {
        match self.items.binary_search(&item) {
            Ok(_) => Freshness::Replay,
            Err(_) if item.sent_at_ms <= self.floor_ms => Freshness::TooOld,
            Err(_) => Freshness::New,
        }
    }

    /// Records that the app has acknowledged `item`.
    pub fn insert(&mut self, item: ReplayItem) {
        if self.check(item) != Freshness::New {
            return;
        }
        self.items.insert(self.items.partition_point(|other| *other < item), item);
        if self.items.len() > MAX_ITEMS {
            self.floor_ms = self.floor_ms.max(self.items.remove(0).sent_at_ms);
        }
    }

    /// Encodes the record in the format that the SDKs share.
    pub fn to_bytes(&self) -> Vec<u8> {
        let items = self.items.iter().flat_map(|item| [item.sent_at_ms, item.hash]);
        [self.floor_ms].into_iter().chain(items).flat_map(u64::to_be_bytes).collect()
    }

    /// Decodes a record. Returns `None` if `bytes` has an invalid length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let ([floor, numbers @ ..], []) = bytes.as_chunks::<8>() else { return None };
        let (pairs, []) = numbers.as_chunks::<2>() else { return None };
        let items = pairs.iter().map(|pair| pair.map(u64::from_be_bytes));
        let mut items: Vec<_> =
            items.map(|[sent_at_ms, hash]| ReplayItem { sent_at_ms, hash }).collect();
        items.sort_unstable();
        Some(Self { floor_ms: u64::from_be_bytes(*floor), items })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_with_invalid_length_is_rejected() {
        for length in 0..=40 {
            assert_eq!(ReplayRecord::from_bytes(&vec![0; length]).is_some(), length % 16 == 8);
        }
    }
}
