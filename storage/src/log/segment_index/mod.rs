//! Segment indexes: small files that let startup skip reading finished log segments.
//!
//! An index holds a segment's records without the payloads of the Raft entries. Integers are
//! little-endian, and the CRC-32C covers all preceding bytes:
//!
//! ```text
//! file:   "HGOUTLIN" │ u32 version │ u32 seed │ u64 sequence │ u64 valid length
//!         │ u32 last record's checksum │ u32 record count │ records │ u32 CRC-32C
//! record: u32 offset │ u8 kind │ 3 zero bytes │ u32 group │ u64 record number │ u32 key id
//!         │ u32 body length │ body
//! ```
//!
//! A body with Raft entries is shortened to the first index, the count, and the term and payload
//! length of each entry.
//!
//! An index is built only after the whole segment has been verified. The index is not synced,
//! because the segment has the same information. If an index is missing, corrupt or belongs to
//! another segment, startup reads the segment instead.

pub(crate) mod builder;

use std::path::{Path, PathBuf};

use super::format::{
    RECORD_HEADER_BYTES, Record, RecordHeader, RecordKind, SegmentHeader,
    body::{self, ENTRIES_HEADER_BYTES, ENTRY_HEADER_BYTES, EntryHeader},
    u32_at, u64_at,
};
use crate::{GroupId, LogPosition};

/// Magic bytes at the start of every segment index file.
const MAGIC: [u8; 8] = *b"HGOUTLIN";
/// The index format version. Indexes of other versions are ignored, and the segment is read
/// instead.
const VERSION: u32 = 1;
/// Size of the index file header in bytes.
const HEADER_BYTES: usize = 40;
/// Size in bytes of the fixed-length fields that precede each log record's data in a segment index
/// file.
const RECORD_PREFIX_BYTES: usize = 28;
/// Size in bytes of the two fields that precede a record's entries in an index file: the first log
/// index and the entry count.
const ENTRIES_PREFIX_BYTES: usize = 12;
/// Size in bytes of one log entry in a segment index file. The file stores only the entry's term
/// and payload length.
const ENTRY_BYTES: usize = 12;
/// Size of the checksum at the end of an index file.
const CHECKSUM_BYTES: usize = 4;

pub(super) const INDEX_SUFFIX: &str = ".outline";

/// Returns the path of the index file for the log segment with the number `sequence`.
pub(super) fn index_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}{INDEX_SUFFIX}"))
}

/// Identifies the exact segment contents that an index was built from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentFingerprint {
    /// Sequence number of the segment.
    pub(super) sequence: u64,
    /// The initial value of the record checksums in this log segment. It is derived from a random
    /// value, so it differs between segments.
    pub(super) seed: u32,
    /// Valid length of the segment in bytes.
    pub(super) bytes: u64,
    /// Checksum of the segment's last valid record.
    pub(super) last_crc: u32,
}

/// Incrementally encodes a segment index.
pub(super) struct IndexEncoder {
    out: Vec<u8>,
    sequence: u64,
    seed: u32,
    record_count: u32,
}

impl IndexEncoder {
    /// Starts an empty index for the segment with this header.
    pub(super) fn new(header: &SegmentHeader) -> IndexEncoder {
        let out = vec![0; HEADER_BYTES];
        IndexEncoder { out, sequence: header.sequence, seed: header.seed(), record_count: 0 }
    }

    /// Adds a log record to the segment's index file. `offset` is the record's position in the
    /// segment. Returns `None` if the record contains malformed Raft entries.
    pub(super) fn record(&mut self, offset: u32, record: &Record<'_>) -> Option<()> {
        let header = &record.header;
        let out = &mut self.out;
        let start = out.len();
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend_from_slice(&[header.kind as u8, 0, 0, 0]);
        out.extend_from_slice(&header.group.0.to_le_bytes());
        out.extend_from_slice(&header.record_number.to_le_bytes());
        out.extend_from_slice(&header.key_id.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        match header.kind {
            RecordKind::Entries | RecordKind::Relocated => {
                encode_entries(out, record.body, header.key_id)?
            }
            _ => out.extend_from_slice(record.body),
        }
        let data_len = u32::try_from(out.len() - start - RECORD_PREFIX_BYTES).ok()?;
        out[start + RECORD_PREFIX_BYTES - 4..start + RECORD_PREFIX_BYTES]
            .copy_from_slice(&data_len.to_le_bytes());
        self.record_count += 1;
        Some(())
    }

    /// Completes the index file and returns its contents. `bytes` is the valid length of the log
    /// segment, and `last_crc` is the checksum of the segment's last record.
    pub(super) fn finish(mut self, bytes: u64, last_crc: u32) -> Vec<u8> {
        let out = &mut self.out;
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&self.seed.to_le_bytes());
        out[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        out[24..32].copy_from_slice(&bytes.to_le_bytes());
        out[32..36].copy_from_slice(&last_crc.to_le_bytes());
        out[36..40].copy_from_slice(&self.record_count.to_le_bytes());
        let crc = crc32c::crc32c(out);
        out.extend_from_slice(&crc.to_le_bytes());
        self.out
    }
}

/// Encodes the Raft entries of a log record for an index file, leaving out their payloads. Returns
/// `None` if `record_body` is malformed, or if an entry is not encrypted with the storage key
/// `key_id`.
fn encode_entries(out: &mut Vec<u8>, record_body: &[u8], key_id: u32) -> Option<()> {
    let entries = body::decode_entry_headers(record_body)?;
    out.extend_from_slice(&record_body[..ENTRIES_PREFIX_BYTES]);
    for entry in entries {
        out.extend_from_slice(&entry.position.term.to_le_bytes());
        out.extend_from_slice(&u32::try_from(entry.payload_len).ok()?.to_le_bytes());
        (entry.key_id == key_id).then_some(())?;
    }
    Some(())
}

/// A decoded and verified segment index.
#[derive(Debug)]
pub(super) struct SegmentIndex<'a> {
    /// Identifies the segment contents that this index describes.
    pub(super) fingerprint: SegmentFingerprint,
    records: &'a [u8],
}

/// A log record as stored in a segment index.
#[derive(Debug)]
pub(super) struct IndexRecord<'a> {
    /// Offset of the record in the segment.
    pub(super) offset: u64,
    /// The log record's header. Index files do not store `synced_offset`, so that field is always
    /// 0.
    pub(super) header: RecordHeader,
    /// The log record's body. For a record with Raft entries, this omits the payloads and must be
    /// decoded with [`decode_entry_headers`].
    pub(super) data: &'a [u8],
}

impl IndexRecord<'_> {
    /// Returns the size in bytes of the original record in the log segment. Returns `None` if the
    /// record's data in the index file is malformed.
    fn bytes(&self) -> Option<u64> {
        let body = match self.header.kind {
            RecordKind::Entries | RecordKind::Relocated => {
                let list = split_entries(self.data)?.1.as_chunks::<ENTRY_BYTES>().0;
                let entry =
                    |entry: &[u8; _]| ENTRY_HEADER_BYTES as u64 + u64::from(u32_at(entry, 8));
                ENTRIES_HEADER_BYTES as u64 + list.iter().map(entry).sum::<u64>()
            }
            _ => self.data.len() as u64,
        };
        Some(RECORD_HEADER_BYTES as u64 + body)
    }
}

impl SegmentIndex<'_> {
    /// Verifies and decodes the index file of a log segment. Returns `None` if the file is corrupt,
    /// has an unsupported format version, or lists records beyond the end of the segment.
    pub(super) fn decode(bytes: &[u8]) -> Option<SegmentIndex<'_>> {
        let end = bytes.len().checked_sub(CHECKSUM_BYTES).filter(|end| *end >= HEADER_BYTES)?;
        let (content, crc) = bytes.split_at(end);
        let is_supported = content[..8] == MAGIC && u32_at(content, 8) == VERSION;
        if !is_supported || crc32c::crc32c(content) != u32_at(crc, 0) {
            return None;
        }
        let fingerprint = SegmentFingerprint {
            sequence: u64_at(content, 16),
            seed: u32_at(content, 12),
            bytes: u64_at(content, 24),
            last_crc: u32_at(content, 32),
        };
        let index = SegmentIndex { fingerprint, records: &content[HEADER_BYTES..] };
        let (mut count, mut rest) = (0, index.records);
        while !rest.is_empty() {
            let (record, tail) = split_record(rest)?;
            if record.offset.checked_add(record.bytes()?)? > fingerprint.bytes {
                return None;
            }
            rest = tail;
            count += 1;
        }
        (count == u32_at(content, 36)).then_some(index)
    }

    /// Returns the indexed records in log order.
    pub(super) fn records(&self) -> impl Iterator<Item = IndexRecord<'_>> {
        let mut rest = self.records;
        std::iter::from_fn(move || {
            let (record, tail) = split_record(rest)?;
            rest = tail;
            Some(record)
        })
    }
}

/// Decodes the first indexed record in `bytes` and returns it with the remaining bytes.
fn split_record(bytes: &[u8]) -> Option<(IndexRecord<'_>, &[u8])> {
    let (prefix, rest) = bytes.split_at_checked(RECORD_PREFIX_BYTES)?;
    let data = usize::try_from(u32_at(prefix, 24)).ok()?;
    let (data, rest) = rest.split_at_checked(data)?;
    let header = RecordHeader {
        kind: RecordKind::from_repr(prefix[4])?,
        group: GroupId(u32_at(prefix, 8)),
        record_number: u64_at(prefix, 12),
        key_id: u32_at(prefix, 20),
        synced_offset: 0,
    };
    Some((IndexRecord { offset: u64::from(u32_at(prefix, 0)), header, data }, rest))
}

/// Splits the data of one log record from an index file into two parts. The first is the log index
/// of the record's first Raft entry. The second is the encoded list of each entry's term and
/// payload length.
fn split_entries(data: &[u8]) -> Option<(u64, &[u8])> {
    let (prefix, list) = data.split_at_checked(ENTRIES_PREFIX_BYTES)?;
    let count = usize::try_from(u32_at(prefix, 8)).ok()?;
    (list.len() == count.checked_mul(ENTRY_BYTES)?).then_some((u64_at(prefix, 0), list))
}

/// Decodes the headers of the Raft entries from one record of an index file. `key_id` is the id of
/// the storage key that encrypts these entries. Returns `None` if `data` is malformed.
pub(super) fn decode_entry_headers(data: &[u8], key_id: u32) -> Option<Vec<EntryHeader>> {
    let (first_index, list) = split_entries(data)?;
    let mut offset = ENTRIES_HEADER_BYTES;
    let mut entries = Vec::with_capacity(list.len() / ENTRY_BYTES);
    for (i, entry) in (0..).zip(list.as_chunks::<ENTRY_BYTES>().0) {
        let payload_len = usize::try_from(u32_at(entry, 8)).ok()?;
        let position = LogPosition { term: u64_at(entry, 0), index: first_index.checked_add(i)? };
        entries.push(EntryHeader { position, offset, payload_len, key_id });
        offset = offset.checked_add(ENTRY_HEADER_BYTES)?.checked_add(payload_len)?;
    }
    Some(entries)
}
