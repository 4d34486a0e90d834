//! What a shard's rows say: `docs/reference/rows.md`.
//!
//! A value is a version byte and positional MessagePack. New fields go at the end, under a new
//! version; older versions stay readable.

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use heliograph_contracts::RecoveryCodes;
use heliograph_storage as storage;
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct as _};

use super::{
    Found, Gap, LaneCounts, LinkRow, MailboxCounts, Removal,
    senders::{SendersRow, Share},
};
use crate::model::{Blob, DeviceId, MailboxKey, Message, MessageId, PRIORITIES, Priority};

/// The version of every row written today.
pub(super) const VERSION: u8 = 1;

/// The value of a row whose key says it all.
pub(super) const KEY_ONLY: Bytes = Bytes::from_static(&[VERSION]);

/// A device, by its mailbox.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DeviceRow {
    /// The device.
    pub device: DeviceId,
    /// Its public key: Ed25519, or the hash of one of another kind.
    #[serde(with = "serde_bytes")]
    pub public_key: [u8; 32],
    /// Shard time of its registration, or of its release by an operator, in milliseconds since the Unix epoch; until
    /// an API key is used, that of the last one.
    pub registered_ms: u64,
    /// Its API keys' ids, the oldest first.
    pub key_ids: Vec<u64>,
    /// How sure it is whose it is.
    #[serde(default)]
    pub standing: Standing,
    /// By what another phone may take it over.
    #[serde(default)]
    pub recovery: RecoveryCodes,
    /// Its sides of links with other devices of its person.
    #[serde(default)]
    pub links: Vec<LinkRow>,
}

/// Fields at the end that say nothing are left out.
impl Serialize for DeviceRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_links = !self.links.is_empty();
        let has_recovery = has_links || !self.recovery.is_empty();
        let has_standing = has_recovery || self.standing != Standing::Settled;
        let more = [has_standing, has_recovery, has_links].map(usize::from);
        let fields = 4 + more.iter().sum::<usize>();
        let mut out = serializer.serialize_struct("DeviceRow", fields)?;
        out.serialize_field("device", &self.device)?;
        out.serialize_field("public_key", serde_bytes::Bytes::new(&self.public_key))?;
        out.serialize_field("registered_ms", &self.registered_ms)?;
        out.serialize_field("key_ids", &self.key_ids)?;
        if has_standing {
            out.serialize_field("standing", &self.standing)?;
        }
        if has_recovery {
            out.serialize_field("recovery", &self.recovery)?;
        }
        if has_links {
            out.serialize_field("links", &self.links)?;
        }
        out.end()
    }
}

/// How sure it is whose a device is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum Standing {
    /// Its owner proved the public key and used an API key; or it registered when nobody asked.
    #[default]
    Settled,
    /// Somebody registered it, and neither proved the key nor used what they got.
    Claimed,
    /// Its owner proved the public key and has used no API key yet.
    Proven,
    /// Whoever used an API key first has it; nobody proved the public key.
    Used,
    /// An operator lets nobody register it.
    Banned,
}

impl Standing {
    /// Whether nobody used an API key yet.
    pub fn is_unused(self) -> bool {
        matches!(self, Self::Claimed | Self::Proven)
    }
}

impl From<Standing> for u8 {
    fn from(standing: Standing) -> Self {
        standing as Self
    }
}

impl TryFrom<u8> for Standing {
    type Error = &'static str;
    fn try_from(standing: u8) -> Result<Self, Self::Error> {
        match standing {
            0 => Ok(Self::Settled),
            1 => Ok(Self::Claimed),
            2 => Ok(Self::Proven),
            3 => Ok(Self::Used),
            4 => Ok(Self::Banned),
            _ => Err("a standing must be 0 to 4"),
        }
    }
}

/// An API key, by its slot and id.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The device.
    pub device: DeviceId,
    /// The keyed BLAKE3 of the secret.
    #[serde(with = "serde_bytes")]
    pub hash: [u8; 32],
    /// The key that ends when this one is first used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends: Option<u64>,
}

impl std::fmt::Debug for KeyRow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeyRow").field("mailbox", &self.mailbox).finish_non_exhaustive()
    }
}

/// A mailbox.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(super) struct MailboxRow {
    /// By priority level.
    pub(super) lanes: [LaneRow; PRIORITIES],
    /// Bytes of the pending messages' rows and blobs.
    pub(super) bytes: u64,
    /// How many messages were ever accepted: numbers them across priorities.
    pub(super) accepted: u64,
    /// Those who write to it, as far as there is something to say of them.
    #[serde(default)]
    pub(super) senders: Option<Box<SendersRow>>,
    /// The retained messages, which `lanes`, `bytes` and `senders` do not count.
    #[serde(default)]
    pub(super) retained: RetainedUsage,
}

/// Omits empty trailing fields, so that release 0.2 can read the row.
impl Serialize for MailboxRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let senders = self.senders.as_deref().filter(|senders| !senders.is_silent());
        let has_retained = self.has_retained();
        let has_senders = has_retained || senders.is_some();
        let fields = 3 + usize::from(has_senders) + usize::from(has_retained);
        let mut out = serializer.serialize_struct("MailboxRow", fields)?;
        out.serialize_field("lanes", &self.lanes)?;
        out.serialize_field("bytes", &self.bytes)?;
        out.serialize_field("accepted", &self.accepted)?;
        if has_senders {
            out.serialize_field("senders", &senders)?;
        }
        if has_retained {
            out.serialize_field("retained", &self.retained)?;
        }
        out.end()
    }
}

/// The space that the retained messages of a mailbox use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetainedUsage {
    /// The number of messages.
    pub(super) count: u32,
    /// The size of their rows and blobs.
    pub(super) bytes: u64,
    /// An upper bound on the part of `bytes` that new devices sent. It still counts against the
    /// cluster-wide limit for new devices, which could otherwise fill the disks by sending to each
    /// other.
    pub(super) new_device_bytes: u64,
}

/// One priority of a mailbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LaneRow {
    /// The last number given; 0 where none was.
    pub(super) last_seq: u64,
    /// How many messages are pending.
    pub(super) count: u32,
    /// How many skipped ranges are kept.
    pub(super) gaps: u32,
}

impl MailboxRow {
    /// Whether it says no more than no row, and there never was one.
    pub(super) fn is_empty(&self) -> bool {
        self.accepted == 0 && self.senders.is_none()
    }

    pub(super) fn pending(&self) -> u32 {
        self.lanes.iter().map(|lane| lane.count).sum()
    }

    pub(super) fn has_retained(&self) -> bool {
        self.retained.count > 0
    }

    pub(super) fn lane_mut(&mut self, priority: Priority) -> &mut LaneRow {
        &mut self.lanes[usize::from(priority.level())]
    }

    /// A message of so many bytes came.
    pub(super) fn add(&mut self, priority: Priority, bytes: usize) {
        self.bytes += bytes as u64;
        self.accepted += 1;
        self.lane_mut(priority).count += 1;
    }

    /// A message of so many bytes left.
    pub(super) fn remove(&mut self, priority: Priority, bytes: usize) {
        self.bytes -= bytes as u64;
        self.lane_mut(priority).count -= 1;
    }

    /// The same for its sender's share, if it has one; answers what it was there.
    pub(super) fn take_share(&mut self, sender: u64, bytes: usize) -> Option<Share> {
        self.senders.as_mut()?.remove(sender, bytes as u64)
    }

    pub(super) fn counts(&self) -> MailboxCounts {
        let lanes = self.lanes.map(|lane| LaneCounts {
            next_seq: lane.last_seq + 1,
            count: lane.count,
            gaps: lane.gaps,
        });
        MailboxCounts { lanes, bytes: self.bytes }
    }
}

/// A message; priority and number are in its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MessageRow<'a> {
    /// See `Enqueue`: finds its entry in the deduplication table.
    pub(super) fingerprint: u128,
    /// Which message of the mailbox it is, across priorities.
    pub(super) ordinal: u64,
    pub(super) accepted_ms: u64,
    pub(super) expires_ms: u64,
    /// Whether its id needs a mark: another sender's message with that id was remembered when it was accepted.
    pub(super) is_marked: bool,
    /// Those of them that were pending, in a cluster with nodes of a release before [`crate::Feature::Senders`]: they
    /// held it back until those were gone.
    pub(super) held_for: Vec<(Priority, u64)>,
    pub(super) sender: &'a str,
    pub(super) message_id: &'a str,
    #[serde(with = "serde_bytes")]
    pub(super) content: &'a [u8],
    /// The content where it is too large for a row.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) blob: Option<Blob>,
}

impl MessageRow<'_> {
    /// Bytes of the row, whose value this is, and of its blob.
    pub(super) fn bytes(&self, value: &[u8]) -> usize {
        value.len() + self.blob.as_ref().map_or(0, blob_bytes)
    }

    /// The row as its mailbox's readers see it; the content is shared with `value`.
    pub(super) fn message(
        &self,
        (priority, seq): (Priority, u64),
        value: &Bytes,
    ) -> Result<Arc<Message>, storage::Error> {
        let (sender, message_id) = self.names()?;
        Ok(Arc::new(Message {
            seq,
            priority,
            sender,
            message_id,
            accepted_ms: self.accepted_ms,
            expires_ms: self.expires_ms,
            content: value.slice_ref(self.content),
            blob: self.blob.clone().map(Box::new),
        }))
    }

    pub(super) fn found(
        &self,
        (priority, seq): (Priority, u64),
        is_retained: bool,
    ) -> Result<Found, storage::Error> {
        let (sender, message_id) = self.names()?;
        Ok(Found { priority, seq, sender, message_id, accepted_ms: self.accepted_ms, is_retained })
    }

    /// Its sender, and its id in this mailbox.
    fn names(&self) -> Result<(DeviceId, MessageId), storage::Error> {
        let sender = DeviceId::new(self.sender).map_err(|_| damage("sender"))?;
        let id = MessageId::new(self.message_id).map_err(|_| damage("message id"))?;
        let id = if self.is_marked { id.marked(&sender) } else { id };
        Ok((sender, id))
    }
}

/// What a blob counts in its mailbox.
pub(super) fn blob_bytes(blob: &Blob) -> usize {
    usize::try_from(blob.bytes).unwrap_or(usize::MAX)
}

/// The skipped ranges of one priority of a mailbox, ascending: (first, last, why).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct GapsRow {
    pub(super) ranges: Vec<(u64, u64, Removal)>,
}

impl GapsRow {
    /// Adds a number, joined to the ranges it touches; past `max` ranges the oldest goes.
    pub(super) fn add(&mut self, seq: u64, reason: Removal, max: usize) {
        let at = self.ranges.partition_point(|(from, ..)| *from < seq);
        self.ranges.insert(at, (seq, seq, reason));
        if let Some((from, to, next)) = self.ranges.get(at + 1).copied()
            && next == reason
            && from == seq + 1
        {
            self.ranges[at].1 = to;
            self.ranges.remove(at + 1);
        }
        if at > 0 {
            let (from, to, before) = self.ranges[at - 1];
            if before == reason && to + 1 == seq {
                self.ranges[at].0 = from;
                self.ranges.remove(at - 1);
            }
        }
        if self.ranges.len() > max {
            self.ranges.remove(0);
        }
    }

    /// Drops the ranges that end at or before `seq`.
    pub(super) fn forget(&mut self, seq: u64) {
        self.ranges.retain(|(_, to, _)| *to > seq);
    }

    /// The ranges within `from..end`, clipped to it.
    pub(super) fn within(&self, from: u64, end: u64) -> Vec<Gap> {
        let touching = self.ranges.iter().filter(|(first, last, _)| *first < end && *last >= from);
        touching
            .map(|&(first, last, reason)| Gap {
                from: first.max(from),
                to: last.min(end - 1),
                reason,
            })
            .collect()
    }
}

/// Shard-wide counters, written when the shard's auxiliary state is flushed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClockRow {
    /// Shard time.
    pub(super) time_ms: u64,
    /// The number of the deduplication table's next part.
    pub(super) next_part: u64,
}

/// From where mailboxes are numbered, in a cluster that was restored from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NumbersRow {
    /// Messages accepted from now on get numbers above this one.
    pub(super) above: u64,
}

/// A row's value.
pub(super) fn encode<T: Serialize>(row: &T, bytes_hint: usize) -> Bytes {
    let mut value = Vec::with_capacity(1 + bytes_hint);
    value.push(VERSION);
    rmp_serde::encode::write(&mut value, row).expect("rows are plain data and memory takes them");
    Bytes::from(value)
}

/// Reads a row's value.
pub(super) fn decode<'a, T: Deserialize<'a>>(value: &'a [u8]) -> Result<T, storage::Error> {
    match value.split_first() {
        Some((&VERSION, body)) => rmp_serde::from_slice(body).map_err(|_| damage("row")),
        Some((&version, _)) => {
            Err(storage::Error::Version { path: PathBuf::from("rows"), version: version.into() })
        }
        None => Err(damage("empty row")),
    }
}

/// A row that is not what was written.
pub(super) fn damage(reason: &'static str) -> storage::Error {
    storage::Error::Damage { path: PathBuf::from("rows"), offset: 0, reason }
}

#[cfg(test)]
#[path = "rows_test.rs"]
mod tests;
