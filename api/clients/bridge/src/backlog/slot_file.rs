//! The backlog file: an array of fixed-size slots.
//!
//! Each slot is one disk sector, is written in a single call, and has a checksum. A power failure
//! therefore loses only the slots that were being written. Integers are little-endian:
//!
//! ```text
//! u32 CRC-32 of the rest │ u8 version │ u8 topic length │ u16 payload length
//! │ u64 sequence number │ topic │ payload │ zeros
//! ```
//!
//! The first two slots have no topic. Each holds a *watermark*: the sequence number of the oldest
//! unacknowledged message. They are written alternately, and the higher one counts. The other slots
//! hold the messages in any order, so that one message can be replaced without moving the others.
//!
//! Later versions must keep the size of a slot, its checksum and its version byte. A bridge can
//! then tell their slots from corrupt slots, and leaves their files alone.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
};

use bytes::Bytes;
use heliograph_mesh_wire::stream::MqttProxyMessage;

/// Size of one slot of the backlog file. A slot holds at most one message. The size equals the
/// sector size that all disks and SD cards support.
const SLOT_BYTES: usize = 512;
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 16;
const WATERMARK_SLOTS: u64 = 2;
/// Maximum topic length that Meshtastic radios support.
pub(crate) const MAX_TOPIC_BYTES: usize = 60;
/// Maximum size of an envelope in the radio's stream API.
pub(crate) const MAX_DATA_BYTES: usize = 435;
const _: () = assert!(HEADER_BYTES + MAX_TOPIC_BYTES + MAX_DATA_BYTES <= SLOT_BYTES);

type Slot = [u8; SLOT_BYTES];

/// A message and its position in the queue and in the backlog file.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Record {
    pub(super) seq: u64,
    /// Index of the slot that holds the message.
    pub(super) slot: u64,
    pub(super) message: MqttProxyMessage,
}

/// An open and exclusively locked backlog file.
pub(super) struct SlotFile {
    file: File,
    /// Capacity of the file, in envelopes.
    slots: u64,
    /// Number of times that the watermark (the sequence number of the oldest unacknowledged
    /// message) was written. The file has two places for the watermark, and this count selects the
    /// next one.
    watermarks_written: u64,
}

impl SlotFile {
    /// Opens or creates a backlog file of at most `max_bytes`. Also returns the unacknowledged
    /// messages in the file, skipping corrupt messages.
    ///
    /// A larger file that holds messages keeps its size, so that a lower limit loses nothing. A
    /// file with a slot of a newer version causes an error, and is not changed.
    pub(super) fn open(path: &Path, max_bytes: u64) -> io::Result<(Self, Vec<Record>)> {
        let slots = (max_bytes / SLOT_BYTES as u64).saturating_sub(WATERMARK_SLOTS).max(1);
        let mut options = OpenOptions::new();
        let file =
            options.read(true).write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.try_lock()?;
        let mut backlog = Self { file, slots, watermarks_written: 0 };
        let file_slots = backlog.file.metadata()?.len() / SLOT_BYTES as u64;
        let recovered = backlog.recover(file_slots)?;
        if recovered.is_empty() {
            // Clear the backlog file, because sequence numbers now restart at 0. The file still
            // records which old sequence numbers were acknowledged, so new messages with those
            // numbers would look acknowledged.
            backlog.clear()?;
        } else {
            backlog.slots = slots.max(file_slots.saturating_sub(WATERMARK_SLOTS));
        }
        // Sync the directory, so that the file's name survives a power failure.
        File::open(path.with_file_name("."))?.sync_all()?;
        Ok((backlog, recovered))
    }

    /// Returns the indexes of the slots that can hold messages.
    pub(super) fn slots(&self) -> Range<u64> {
        WATERMARK_SLOTS..WATERMARK_SLOTS + self.slots
    }

    /// Reads the unacknowledged messages from the first `file_slots` slots, oldest first.
    fn recover(&self, file_slots: u64) -> io::Result<Vec<Record>> {
        let mut first_seq = 0;
        let mut recovered = Vec::new();
        let mut bytes: Slot = [0; SLOT_BYTES];
        for slot in 0..file_slots {
            self.file.read_exact_at(&mut bytes, slot * SLOT_BYTES as u64)?;
            match decode_slot(&bytes) {
                Some((seq, None)) => first_seq = first_seq.max(seq),
                Some((seq, Some(message))) => recovered.push(Record { seq, slot, message }),
                None => check_version(&bytes)?,
            }
        }
        // Discard messages before `first_seq`, because the relay has acknowledged them.
        recovered.retain(|record| record.seq >= first_seq);
        recovered.sort_unstable_by_key(|record| record.seq);
        Ok(recovered)
    }

    /// Writes `records` to the backlog file, notes that all messages before `first_seq` are
    /// acknowledged, and syncs the file.
    pub(super) fn write(&mut self, records: &[Record], first_seq: u64) -> io::Result<()> {
        for Record { seq, slot, message } in records {
            self.file.write_all_at(&encode_slot(*seq, Some(message)), slot * SLOT_BYTES as u64)?;
        }
        // Write `first_seq` to two places in turn, so that the previous value survives a power
        // failure during the write.
        let offset = self.watermarks_written % WATERMARK_SLOTS * SLOT_BYTES as u64;
        self.watermarks_written += 1;
        self.file.write_all_at(&encode_slot(first_seq, None), offset)?;
        self.file.sync_data()
    }

    /// Truncates the file, which discards all messages and frees the disk space.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        self.file.set_len(0)?;
        self.file.sync_data()
    }
}

/// Encodes one fixed-size record (a slot) of the backlog file. If `message` is `None`, the record
/// marks all messages before `seq` as acknowledged.
fn encode_slot(seq: u64, message: Option<&MqttProxyMessage>) -> Slot {
    let mut slot = [0; SLOT_BYTES];
    slot[4] = VERSION;
    slot[8..HEADER_BYTES].copy_from_slice(&seq.to_le_bytes());
    if let Some(MqttProxyMessage { topic, data }) = message {
        slot[5] = u8::try_from(topic.len()).expect("the topic length is checked before queuing");
        let length = u16::try_from(data.len()).expect("the data length is checked before queuing");
        slot[6..8].copy_from_slice(&length.to_le_bytes());
        let body = &mut slot[HEADER_BYTES..][..topic.len() + data.len()];
        body[..topic.len()].copy_from_slice(topic.as_bytes());
        body[topic.len()..].copy_from_slice(data);
    }
    let checksum = crc32fast::hash(&slot[4..]);
    slot[..4].copy_from_slice(&checksum.to_le_bytes());
    slot
}

/// Returns the version of a slot, or `None` if its checksum is wrong.
fn slot_version(slot: &Slot) -> Option<u8> {
    let (checksum, rest) = slot.split_first_chunk::<4>()?;
    (u32::from_le_bytes(*checksum) == crc32fast::hash(rest)).then_some(slot[4])
}

/// Fails if a newer bridge has written the slot.
fn check_version(slot: &Slot) -> io::Result<()> {
    let Some(version) = slot_version(slot).filter(|version| *version > VERSION) else {
        return Ok(());
    };
    let message = format!(
        "the file has version {version}, which a newer bridge has written. Upgrade this bridge, \
         or choose a different file with --backlog"
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, message))
}

/// Decodes a slot. Returns `None` if the slot is unused, partially written, corrupt or of another
/// version.
fn decode_slot(slot: &Slot) -> Option<(u64, Option<MqttProxyMessage>)> {
    if slot_version(slot) != Some(VERSION) {
        return None;
    }
    let seq = u64::from_le_bytes(slot[8..HEADER_BYTES].try_into().ok()?);
    if slot[5] == 0 {
        return Some((seq, None));
    }
    let (topic, rest) = slot[HEADER_BYTES..].split_at_checked(slot[5].into())?;
    let data = rest.get(..u16::from_le_bytes([slot[6], slot[7]]).into())?;
    let topic = str::from_utf8(topic).ok()?.to_owned();
    Some((seq, Some(MqttProxyMessage { topic, data: Bytes::copy_from_slice(data) })))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;

    fn message(seq: u64) -> Record {
        let data = vec![seq.to_le_bytes()[0]; MAX_DATA_BYTES].into();
        let message = MqttProxyMessage { topic: "t".repeat(MAX_TOPIC_BYTES), data };
        Record { seq, slot: WATERMARK_SLOTS + seq % 10, message }
    }

    fn messages(seqs: impl IntoIterator<Item = u64>) -> Vec<Record> {
        seqs.into_iter().map(message).collect()
    }

    /// File size for 10 message slots and 2 watermark slots.
    const FILE_BYTES: u64 = 12 * SLOT_BYTES as u64;

    #[test]
    fn slot_encoding_matches_golden_bytes() {
        let message = MqttProxyMessage { topic: "msh/2/e/A/!00000007".into(), data: "ab".into() };
        let slot = encode_slot(258, Some(&message));
        let hex = slot.iter().take(40).map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(
            hex,
            "f258bf390113020002010000000000006d73682f322f652f412f2130303030303030376162000000"
        );
        assert_eq!(decode_slot(&slot), Some((258, Some(message))));
        let watermark = encode_slot(5, None);
        let hex = watermark.iter().take(16).map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!(hex, "9c08c4f4010000000500000000000000");
        assert_eq!(decode_slot(&watermark), Some((5, None)));
        assert_eq!(decode_slot(&[0; SLOT_BYTES]), None);
    }

    #[test]
    fn pending_messages_survive_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backlog");
        let (mut backlog, recovered) = SlotFile::open(&path, FILE_BYTES).unwrap();
        assert_eq!((backlog.slots(), recovered), (2..12, Vec::new()));
        assert_eq!(
            SlotFile::open(&path, FILE_BYTES).err().unwrap().kind(),
            io::ErrorKind::WouldBlock
        );
        backlog.write(&messages(0..8), 0).unwrap();
        backlog.write(&messages(8..15), 7).unwrap();
        drop(backlog);
        assert_eq!(fs::metadata(&path).unwrap().len(), FILE_BYTES);
        let (mut backlog, recovered) = SlotFile::open(&path, FILE_BYTES).unwrap();
        assert_eq!(recovered, messages(7..15));
        backlog.clear().unwrap();
        drop(backlog);
        assert_eq!(fs::metadata(&path).unwrap().len(), 0);
        assert_eq!(SlotFile::open(&path, FILE_BYTES).unwrap().1, []);
    }

    #[test]
    fn lower_limit_takes_effect_only_when_file_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backlog");
        let (mut backlog, _) = SlotFile::open(&path, FILE_BYTES).unwrap();
        backlog.write(&messages(13..21), 13).unwrap();
        drop(backlog);
        for (bytes, slots) in [(FILE_BYTES * 2, 2..24), (FILE_BYTES / 2, 2..12)] {
            let (backlog, recovered) = SlotFile::open(&path, bytes).unwrap();
            assert_eq!((backlog.slots(), recovered), (slots, messages(13..21)));
        }
        SlotFile::open(&path, FILE_BYTES).unwrap().0.write(&[], 21).unwrap();
        assert_eq!(SlotFile::open(&path, FILE_BYTES / 2).unwrap().0.slots(), 2..6);
    }

    #[test]
    fn stale_watermark_does_not_hide_new_messages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backlog");
        let (mut backlog, _) = SlotFile::open(&path, FILE_BYTES).unwrap();
        backlog.write(&messages(0..5), 0).unwrap();
        backlog.write(&[], 5).unwrap();
        drop(backlog);
        let (mut backlog, recovered) = SlotFile::open(&path, FILE_BYTES).unwrap();
        assert_eq!(recovered, []);
        backlog.write(&messages(0..2), 0).unwrap();
        drop(backlog);
        assert_eq!(SlotFile::open(&path, FILE_BYTES).unwrap().1, messages(0..2));
    }

    proptest! {
        #[test]
        fn corruption_loses_only_affected_slots(offset in 0..FILE_BYTES, length in 1..2000_usize, truncate: bool) {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("backlog");
            let (mut backlog, _) = SlotFile::open(&path, FILE_BYTES).unwrap();
            backlog.write(&messages(3..13), 3).unwrap();
            if truncate {
                backlog.file.set_len(offset).unwrap();
            } else {
                backlog.file.write_all_at(&vec![0xa5; length], offset).unwrap();
            }
            drop(backlog);
            let end = if truncate { FILE_BYTES } else { offset + length as u64 };
            let is_intact = |seq: &u64| {
                let start = (WATERMARK_SLOTS + seq % 10) * SLOT_BYTES as u64;
                start + SLOT_BYTES as u64 <= offset || start >= end
            };
            let recovered = SlotFile::open(&path, FILE_BYTES).unwrap().1;
            prop_assert_eq!(recovered, messages((3..13).filter(is_intact)));
        }

        #[test]
        fn decoding_arbitrary_slot_stays_in_bounds(mut slot in prop::collection::vec(any::<u8>(), SLOT_BYTES)) {
            slot[4] = VERSION;
            let checksum = crc32fast::hash(&slot[4..]);
            slot[..4].copy_from_slice(&checksum.to_le_bytes());
            let slot: Slot = slot.try_into().unwrap();
            if let Some((_, Some(message))) = decode_slot(&slot) {
                prop_assert!(message.topic.len() + message.data.len() <= SLOT_BYTES - HEADER_BYTES);
            }
        }
    }
}
