//! What the records of a sealed segment tell, without the entries' payloads: all that an open needs
//! of it, in a small file beside it. `docs/reference/log-format.md` tells the layout.
//!
//! An outline is taken from the segment's bytes after all of them were found sound. Nothing is in it
//! that the segment does not hold, so it is not synced: one that is missing, damaged or of another
//! segment costs the time to read the segment.

pub(crate) mod builder;

use std::path::{Path, PathBuf};

use super::format::{
    RECORD_HEADER_BYTES, Record, RecordHeader, RecordKind, SegmentHeader,
    body::{self, ENTRIES_HEADER_BYTES, ENTRY_HEADER_BYTES, EntryHeader},
    u32_at, u64_at,
};
use crate::{GroupId, LogPosition};

/// The first bytes of every outline.
const MAGIC: [u8; 8] = *b"HGOUTLIN";
/// The version this build writes. Others are passed over: the segment tells the same.
const VERSION: u32 = 1;
/// Before the records.
const HEADER_BYTES: usize = 40;
/// Before what a record tells.
const RECORD_PREFIX_BYTES: usize = 28;
/// Before the entries of a record: the first index and their count.
const ENTRIES_PREFIX_BYTES: usize = 12;
/// An entry: term and stored bytes.
const ENTRY_BYTES: usize = 12;
/// The checksum at the end.
const CHECKSUM_BYTES: usize = 4;

pub(super) const INDEX_SUFFIX: &str = ".outline";

/// The file of a segment's outline.
pub(super) fn index_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}{INDEX_SUFFIX}"))
}

/// Which bytes an outline is of: a segment up to where it counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentFingerprint {
    /// The segment.
    pub(super) sequence: u64,
    /// What its checksums start from: it was drawn with the segment.
    pub(super) seed: u32,
    /// How many of its bytes count.
    pub(super) bytes: u64,
    /// The checksum of the last record there.
    pub(super) last_crc: u32,
}

/// An outline being written.
pub(super) struct IndexEncoder {
    out: Vec<u8>,
    sequence: u64,
    seed: u32,
    record_count: u32,
}

impl IndexEncoder {
    /// An outline of the segment with this header, without a record yet.
    pub(super) fn new(header: &SegmentHeader) -> IndexEncoder {
        let out = vec![0; HEADER_BYTES];
        IndexEncoder { out, sequence: header.sequence, seed: header.seed(), record_count: 0 }
    }

    /// Adds the record at `at` of the segment. `None` where it is one of entries and does not hold them.
    pub(super) fn record(&mut self, offset: u32, record: &Record<'_>) -> Option<()> {
        let header = &record.header;
        let out = &mut self.out;
        let start = out.len();
        out.extend_from_slice(&offset.to_le_bytes());
        out.extend_from_slice(&[header.kind.to_byte(), 0, 0, 0]);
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

    /// The outline's bytes, where the segment counts up to `bytes` and its last record has the
    /// checksum `chain`.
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

/// The entries of a record's body, without their payloads. `None` where it holds something else, or an
/// entry that is sealed with another key than the record's.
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

/// A sound outline.
#[derive(Debug)]
pub(super) struct SegmentIndex<'a> {
    /// Which bytes it is of.
    pub(super) fingerprint: SegmentFingerprint,
    records: &'a [u8],
}

/// A record as an outline tells it.
#[derive(Debug)]
pub(super) struct IndexRecord<'a> {
    /// Where it starts in the segment.
    pub(super) offset: u64,
    /// Its frame, without what only its own file needs.
    pub(super) header: RecordHeader,
    /// Its body; for entries what [`decode_entry_headers`] reads.
    pub(super) data: &'a [u8],
}

impl IndexRecord<'_> {
    /// What the record takes in the segment; `None` where what is told is not of its kind.
    fn bytes(&self) -> Option<u64> {
        let body = match self.header.kind {
            RecordKind::Entries | RecordKind::Relocated => {
                let list = split_entries(self.data)?.1.chunks_exact(ENTRY_BYTES);
                let entry = |entry| ENTRY_HEADER_BYTES as u64 + u64::from(u32_at(entry, 8));
                ENTRIES_HEADER_BYTES as u64 + list.map(entry).sum::<u64>()
            }
            _ => self.data.len() as u64,
        };
        Some(RECORD_HEADER_BYTES as u64 + body)
    }
}

impl SegmentIndex<'_> {
    /// Reads an outline, checksum first. `None` where it is not a whole one of this version, or tells of
    /// more than its segment holds.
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

    /// The records, in order.
    pub(super) fn records(&self) -> impl Iterator<Item = IndexRecord<'_>> {
        let mut rest = self.records;
        std::iter::from_fn(move || {
            let (record, tail) = split_record(rest)?;
            rest = tail;
            Some(record)
        })
    }
}

/// The first record of `bytes` and what is behind it.
fn split_record(bytes: &[u8]) -> Option<(IndexRecord<'_>, &[u8])> {
    let (prefix, rest) = bytes.split_at_checked(RECORD_PREFIX_BYTES)?;
    let data = usize::try_from(u32_at(prefix, 24)).ok()?;
    let (data, rest) = rest.split_at_checked(data)?;
    let header = RecordHeader {
        kind: RecordKind::from_byte(prefix[4])?,
        group: GroupId(u32_at(prefix, 8)),
        record_number: u64_at(prefix, 12),
        key_id: u32_at(prefix, 20),
        synced_offset: 0,
    };
    Some((IndexRecord { offset: u64::from(u32_at(prefix, 0)), header, data }, rest))
}

/// The first index, and what is told of each entry.
fn split_entries(data: &[u8]) -> Option<(u64, &[u8])> {
    let (prefix, list) = data.split_at_checked(ENTRIES_PREFIX_BYTES)?;
    let count = usize::try_from(u32_at(prefix, 8)).ok()?;
    (list.len() == count.checked_mul(ENTRY_BYTES)?).then_some((u64_at(prefix, 0), list))
}

/// Where the entries of a record lie, by what its outline tells; `key` is the record's. `None` where that
/// is not of entries.
pub(super) fn decode_entry_headers(data: &[u8], key_id: u32) -> Option<Vec<EntryHeader>> {
    let (first_index, list) = split_entries(data)?;
    let mut offset = ENTRIES_HEADER_BYTES;
    let mut entries = Vec::with_capacity(list.len() / ENTRY_BYTES);
    for (i, entry) in (0..).zip(list.chunks_exact(ENTRY_BYTES)) {
        let payload_len = usize::try_from(u32_at(entry, 8)).ok()?;
        let position = LogPosition { term: u64_at(entry, 0), index: first_index.checked_add(i)? };
        entries.push(EntryHeader { position, offset, payload_len, key_id });
        offset = offset.checked_add(ENTRY_HEADER_BYTES)?.checked_add(payload_len)?;
    }
    Some(entries)
}
