//! Encoding of the body of each log record type.
//!
//! ```text
//! Entries, Relocated: u64 first index │ u32 count │ u32 zero │ entries
//!   each entry:       u64 term │ u32 payload length │ u32 key id │ u32 checksum │ payload
//! State:              u64 first segment │ u32 count │ groups
//!   each group:       u32 group │ u32 flags │ u64 record number │ purged position
//!                     │ last position │ u64 first index │ u64 entry count │ u32 length │ vote
//! Truncate, Purge:    position, which is u64 term │ u64 index
//! Head:               u64 first segment
//! ```
//!
//! An entry's checksum covers its log index, the three preceding fields and the stored payload.

use std::ops::Range;

use bytes::Bytes;

use super::{u32_at, u64_at};
use crate::{
    GroupId, LogEntry, LogPosition,
    encryption::{CIPHERTEXT_OFFSET, Encryptor, KeyView, NO_KEY},
};

/// Size in bytes of the fields that precede the Raft entries in a log record. These fields are the
/// log index of the first entry and the number of entries.
pub(crate) const ENTRIES_HEADER_BYTES: usize = 16;
/// Size of an entry header: term, length, storage key id and checksum.
pub(crate) const ENTRY_HEADER_BYTES: usize = 20;

const FLAG_VOTE: u32 = 1;
const FLAG_PURGED: u32 = 2;
const FLAG_LAST: u32 = 4;
const FLAG_CORRUPT: u32 = 8;
/// Size in bytes of the fixed-length fields in one Raft group's summary. Each log segment starts
/// with such a summary for every group.
const STATE_GROUP_BYTES: usize = 4 + 4 + 8 + 16 + 16 + 8 + 8 + 4;

/// Describes one Raft entry in a log record: its term and index, and where its data is in the
/// record's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EntryHeader {
    pub(crate) position: LogPosition,
    /// Offset of the entry's header within the record body.
    pub(crate) offset: usize,
    /// Length of the stored payload in bytes, including encryption overhead.
    pub(crate) payload_len: usize,
    /// Id of the storage key that encrypts the entry.
    pub(crate) key_id: u32,
}

/// Summary of one Raft group's log. Each log segment starts with such a summary for every group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupSummary {
    pub(crate) group: u32,
    /// The record number of the Raft group's last log record. Each group numbers its records
    /// consecutively, so a gap reveals a lost record.
    pub(crate) record_number: u64,
    pub(crate) vote: Option<Bytes>,
    pub(crate) purged: Option<LogPosition>,
    pub(crate) last: Option<LogPosition>,
    /// Index of the first entry, or 0 if there are no entries.
    pub(crate) first_index: u64,
    /// Number of entries in the group's log.
    pub(crate) entry_count: u64,
    /// Whether the group was found corrupt and has not been dropped since.
    pub(crate) is_corrupt: bool,
}

/// Returns the body size of a record with these entries, given the encryption `overhead` per entry.
pub(crate) fn encoded_entries_len(entries: &[LogEntry], overhead: usize) -> usize {
    let bytes = |entry: &LogEntry| ENTRY_HEADER_BYTES + overhead + entry.payload.len();
    ENTRIES_HEADER_BYTES + entries.iter().map(bytes).sum::<usize>()
}

/// Appends the body of an entries record, encrypting each entry separately.
pub(crate) fn encode_entries(
    out: &mut Vec<u8>,
    group: GroupId,
    entries: &[LogEntry],
    encryptor: &Encryptor,
) {
    let first_index = entries.first().map_or(0, |entry| entry.position.index);
    let count = u32::try_from(entries.len()).expect("an append has far fewer than 2^32 entries");
    out.extend_from_slice(&first_index.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    out.extend_from_slice(&0u32.to_le_bytes());
    for entry in entries {
        let bytes = entry.payload.len() + encryptor.overhead();
        let bytes = u32::try_from(bytes).expect("payloads are smaller than 4 GiB");
        let start = out.len();
        out.extend_from_slice(&entry.position.term.to_le_bytes());
        out.extend_from_slice(&bytes.to_le_bytes());
        out.extend_from_slice(&encryptor.key().to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        encryptor.encrypt(&aad(encryptor.key(), group, entry.position), &entry.payload, out);
        let (header, stored) = out[start..].split_at(ENTRY_HEADER_BYTES);
        let crc = entry_crc(entry.position.index, &header[..16], stored);
        out[start + 16..start + 20].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Decodes the entry headers in a record body. Returns `None` if the body is malformed.
pub(crate) fn decode_entry_headers(body: &[u8]) -> Option<Vec<EntryHeader>> {
    let header = body.get(..ENTRIES_HEADER_BYTES)?;
    let (first_index, count) = (u64_at(header, 0), u64::from(u32_at(header, 8)));
    let mut offset = ENTRIES_HEADER_BYTES;
    let mut entries = Vec::new();
    for i in 0..count {
        let header = body.get(offset..offset.checked_add(ENTRY_HEADER_BYTES)?)?;
        let payload_len = usize::try_from(u32_at(header, 8)).ok()?;
        let position = LogPosition { term: u64_at(header, 0), index: first_index.checked_add(i)? };
        entries.push(EntryHeader { position, offset, payload_len, key_id: u32_at(header, 12) });
        offset = offset.checked_add(ENTRY_HEADER_BYTES)?.checked_add(payload_len)?;
    }
    (offset == body.len()).then_some(entries)
}

/// Verifies the entry at `offset`, decrypts it in place, and returns the payload's range in
/// `bytes`.
///
/// Returns `None` if the checksum, index or term does not match, or the key is missing.
pub(crate) fn decrypt_entry(
    bytes: &mut [u8],
    offset: usize,
    group: GroupId,
    position: LogPosition,
    keys: &KeyView,
) -> Option<Range<usize>> {
    let header = bytes.get(offset..offset.checked_add(ENTRY_HEADER_BYTES)?)?;
    let start = offset + ENTRY_HEADER_BYTES;
    let end = start.checked_add(usize::try_from(u32_at(header, 8)).ok()?)?;
    let stored = bytes.get(start..end)?;
    let is_valid = u64_at(header, 0) == position.term
        && entry_crc(position.index, &header[..16], stored) == u32_at(header, 16);
    if !is_valid {
        return None;
    }
    let key_id = u32_at(header, 12);
    let payload_len =
        keys.decrypt_in_place(key_id, &aad(key_id, group, position), &mut bytes[start..end])?.len();
    let start = if key_id == NO_KEY { start } else { start + CIPHERTEXT_OFFSET };
    Some(start..start + payload_len)
}

/// Returns the associated data that binds an encrypted payload to its key, group and log position.
fn aad(key_id: u32, group: GroupId, position: LogPosition) -> [u8; 28] {
    let mut aad = [0; 28];
    aad[..4].copy_from_slice(b"HGLE");
    aad[4..8].copy_from_slice(&key_id.to_le_bytes());
    aad[8..12].copy_from_slice(&group.0.to_le_bytes());
    aad[12..20].copy_from_slice(&position.index.to_le_bytes());
    aad[20..].copy_from_slice(&position.term.to_le_bytes());
    aad
}

/// Appends to `out` the body of a record that truncates a Raft group's log. The body holds the
/// position of the last remaining entry, or is empty if `last` is `None`.
pub(crate) fn encode_truncate(out: &mut Vec<u8>, last: Option<LogPosition>) {
    if let Some(last) = last {
        encode_position(out, last);
    }
}

/// Decodes the body of a record that truncates a Raft group's log. Returns `None` if the body is
/// malformed.
pub(crate) fn decode_truncate(body: &[u8]) -> Option<Option<LogPosition>> {
    if body.is_empty() { Some(None) } else { decode_position(body).map(Some) }
}

/// Appends the term and index of `position` to `out`. This is the whole body of a record that
/// purges log entries.
pub(crate) fn encode_position(out: &mut Vec<u8>, position: LogPosition) {
    out.extend_from_slice(&position.term.to_le_bytes());
    out.extend_from_slice(&position.index.to_le_bytes());
}

/// Decodes a Raft term and index, such as the body of a record that purges log entries. Returns
/// `None` if the length is wrong.
pub(crate) fn decode_position(body: &[u8]) -> Option<LogPosition> {
    let body: &[u8; 16] = body.try_into().ok()?;
    Some(LogPosition { term: u64_at(body, 0), index: u64_at(body, 8) })
}

/// Decodes the body of a head record, which is the sequence number of the log's first segment.
pub(crate) fn decode_head(body: &[u8]) -> Option<u64> {
    let body: &[u8; 8] = body.try_into().ok()?;
    Some(u64::from_le_bytes(*body))
}

/// Appends to `out` the body of the record that starts each segment. The body holds the number of
/// the log's first segment and a summary of each Raft group.
pub(crate) fn encode_state(out: &mut Vec<u8>, first_segment: u64, groups: &[GroupSummary]) {
    let count = u32::try_from(groups.len()).expect("group ids are u32, so the count fits");
    out.extend_from_slice(&first_segment.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    for summary in groups {
        let mut flags = 0;
        let zero = LogPosition { term: 0, index: 0 };
        flags |= if summary.vote.is_some() { FLAG_VOTE } else { 0 };
        flags |= if summary.purged.is_some() { FLAG_PURGED } else { 0 };
        flags |= if summary.last.is_some() { FLAG_LAST } else { 0 };
        flags |= if summary.is_corrupt { FLAG_CORRUPT } else { 0 };
        let vote = summary.vote.as_deref().unwrap_or_default();
        out.extend_from_slice(&summary.group.to_le_bytes());
        out.extend_from_slice(&flags.to_le_bytes());
        out.extend_from_slice(&summary.record_number.to_le_bytes());
        encode_position(out, summary.purged.unwrap_or(zero));
        encode_position(out, summary.last.unwrap_or(zero));
        out.extend_from_slice(&summary.first_index.to_le_bytes());
        out.extend_from_slice(&summary.entry_count.to_le_bytes());
        let bytes = u32::try_from(vote.len()).expect("votes are limited to MAX_VOTE_BYTES");
        out.extend_from_slice(&bytes.to_le_bytes());
        out.extend_from_slice(vote);
    }
}

/// Decodes the body of a state record. Returns the sequence number of the log's first segment and a
/// summary of each Raft group.
pub(crate) fn decode_state(body: &[u8]) -> Option<(u64, Vec<GroupSummary>)> {
    let header = body.get(..12)?;
    let mut offset: usize = 12;
    let mut summaries = Vec::new();
    for _ in 0..u32_at(header, 8) {
        let row = body.get(offset..offset.checked_add(STATE_GROUP_BYTES)?)?;
        offset += STATE_GROUP_BYTES;
        let flags = u32_at(row, 4);
        let vote = usize::try_from(u32_at(row, 64)).ok()?;
        let vote = body.get(offset..offset.checked_add(vote)?)?;
        offset += vote.len();
        summaries.push(GroupSummary {
            group: u32_at(row, 0),
            record_number: u64_at(row, 8),
            vote: (flags & FLAG_VOTE != 0).then(|| Bytes::copy_from_slice(vote)),
            purged: if flags & FLAG_PURGED != 0 { decode_position(&row[16..32]) } else { None },
            last: if flags & FLAG_LAST != 0 { decode_position(&row[32..48]) } else { None },
            first_index: u64_at(row, 48),
            entry_count: u64_at(row, 56),
            is_corrupt: flags & FLAG_CORRUPT != 0,
        });
    }
    (offset == body.len()).then_some((u64_at(header, 0), summaries))
}

impl GroupSummary {
    /// Returns the id of the summarized group.
    pub(crate) fn id(&self) -> GroupId {
        GroupId(self.group)
    }
}

fn entry_crc(index: u64, header: &[u8], payload: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&index.to_le_bytes()), header);
    crc32c::crc32c_append(crc, payload)
}
