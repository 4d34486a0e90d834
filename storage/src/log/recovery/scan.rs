//! Scans the records of one segment, skipping corrupt regions.
//!
//! The scan distinguishes torn writes from corruption by the highest offset known to be synced.
//! Each record stores the synced offset at the time of its write, and the segment header stores the
//! initially synced length.
//!
//! - Invalid bytes below that offset are corruption.
//! - Invalid bytes above it are a torn write. A disk may persist unsynced pages in any order, so
//!   valid records of the same write may follow. They are discarded too.

use std::ops::Range;

use crate::log::format::{
    CrcChain, RECORD_ALIGNMENT, Record, SEGMENT_HEADER_BYTES, SegmentHeader, decode_record,
};

/// A record or an invalid region found by a segment scan.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScanItem<'a> {
    /// A valid record and its offset.
    Record(usize, Record<'a>),
    /// A corrupt region of the log segment. It starts at this offset and ends at the next valid
    /// record.
    Gap(usize),
}

/// Result of scanning one segment.
#[derive(Debug)]
pub(crate) struct SegmentScan<'a> {
    /// The valid records and the corrupt regions of the log segment, in file order.
    pub(crate) items: Vec<ScanItem<'a>>,
    /// Byte offset in the log segment at which the valid records end.
    pub(crate) end: usize,
    /// The checksum seed of the log segment, and the checksum of its last valid record.
    pub(crate) chain: CrcChain,
    /// Byte offset up to which the log segment is known to be synced to disk.
    pub(crate) durable: usize,
    /// Checksum of the last log record that lies completely within the synced part of the segment.
    pub(crate) durable_crc: u32,
    /// Whether the scan discarded an incomplete, unsynced write that starts at the offset `end`.
    pub(crate) is_torn: bool,
}

/// Scans the records after the segment header. At least `min_durable` bytes are known to have been
/// synced.
pub(crate) fn scan<'a>(
    bytes: &'a [u8],
    header: &SegmentHeader,
    min_durable: usize,
) -> SegmentScan<'a> {
    let chain = CrcChain::new(header);
    let initial_bytes = header.initial_bytes as usize;
    let mut scan = SegmentScan {
        items: Vec::new(),
        end: SEGMENT_HEADER_BYTES,
        chain,
        durable: initial_bytes.max(min_durable),
        durable_crc: chain.last_crc,
        is_torn: false,
    };
    let mut offset = SEGMENT_HEADER_BYTES;
    let used_len = used_len(bytes);
    loop {
        let next = decode_record(bytes, offset, chain.seed)
            .filter(|next| next.previous_crc == scan.chain.last_crc);
        let (record_offset, next) = match next {
            Some(record) => (offset, record),
            None => {
                match find_next_record(bytes, offset + RECORD_ALIGNMENT..used_len, chain.seed) {
                    Some((record_offset, record)) => {
                        scan.items.push(ScanItem::Gap(offset));
                        (record_offset, record)
                    }
                    None => break,
                }
            }
        };
        scan.items.push(ScanItem::Record(record_offset, next));
        scan.durable = scan.durable.max(next.header.synced_offset as usize);
        scan.chain.last_crc = next.crc;
        offset = next.next_offset;
    }
    scan.end = offset;
    scan.is_torn = offset < used_len;
    scan.truncate_torn_write();
    scan.align_durable_to_record();
    scan.durable_crc = scan.crc_at(scan.durable);
    scan
}

impl SegmentScan<'_> {
    /// Discards an incomplete write at the end of the log segment. Invalid data beyond the synced
    /// offset can only come from such a write, so this drops that data and everything after it.
    fn truncate_torn_write(&mut self) {
        let durable = self.durable;
        let first_torn = self
            .items
            .iter()
            .position(|item| matches!(item, ScanItem::Gap(offset) if *offset >= durable));
        if let Some(index) = first_torn {
            let ScanItem::Gap(offset) = self.items[index] else {
                unreachable!("the search above found a `ScanItem::Gap` at this index")
            };
            self.items.truncate(index);
            self.end = offset;
            self.is_torn = true;
            self.chain.last_crc = self.crc_at(offset);
        }
    }

    /// If the segment's synced offset is in the middle of a record, moves the offset back to the
    /// start of that record. Such an offset must be wrong, because a sync always covers whole
    /// records.
    fn align_durable_to_record(&mut self) {
        let durable = self.durable;
        let straddling = self.items.iter().rev().find_map(|item| match item {
            ScanItem::Record(offset, record)
                if *offset < durable && durable < record.next_offset =>
            {
                Some(*offset)
            }
            _ => None,
        });
        self.durable = straddling.unwrap_or(durable);
    }

    /// Returns the checksum of the last log record that ends at or before the byte offset `limit`.
    fn crc_at(&self, limit: usize) -> u32 {
        let crc = self.items.iter().rev().find_map(|item| match item {
            ScanItem::Record(_, record) if record.next_offset <= limit => Some(record.crc),
            _ => None,
        });
        crc.unwrap_or(self.chain.seed)
    }
}

/// Returns the first valid record that starts within `offsets`.
fn find_next_record(bytes: &[u8], offsets: Range<usize>, seed: u32) -> Option<(usize, Record<'_>)> {
    offsets
        .step_by(RECORD_ALIGNMENT)
        .find_map(|offset| decode_record(bytes, offset, seed).map(|record| (offset, record)))
}

/// Returns the length of `bytes` without trailing zeros. For speed, this compares whole blocks
/// first, because most of a log segment may be zeros.
fn used_len(bytes: &[u8]) -> usize {
    const ZEROS: [u8; 4096] = [0; 4096];
    let blocks = bytes.rchunks(ZEROS.len());
    let zero_bytes: usize =
        blocks.take_while(|block| **block == ZEROS[..block.len()]).map(<[u8]>::len).sum();
    let rest = &bytes[..bytes.len() - zero_bytes];
    rest.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}
