//! Walks the bytes of one segment, record by record, past damage.
//!
//! Two rules tell an unfinished write from damage. Every record says up to where its file was
//! durable before it was written (`synced`), and a segment says how much of it was durable before
//! it got its name. Bytes below the largest such place were durable: if they are unsound, that is
//! damage. Unsound bytes above it belong to the last write, which never finished: since a disk may
//! write pages of one unsynced write in any order, sound records of that same write may stand
//! behind them, and are cut with it.

use std::ops::Range;

use crate::log::format::{
    CrcChain, RECORD_ALIGNMENT, Record, SEGMENT_HEADER_BYTES, SegmentHeader, decode_record,
};

/// What stands in a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScanItem<'a> {
    /// A record and where it starts.
    Record(usize, Record<'a>),
    /// Something else, from here to the next record.
    Gap(usize),
}

/// A segment's records.
#[derive(Debug)]
pub(crate) struct SegmentScan<'a> {
    /// In order.
    pub(crate) items: Vec<ScanItem<'a>>,
    /// Where the sound part ends: behind the last record that counts.
    pub(crate) end: usize,
    /// The checksum of that record.
    pub(crate) chain: CrcChain,
    /// Up to where the segment is known to have been durable.
    pub(crate) durable: usize,
    /// The checksum of the last record that ends at or below `durable`.
    pub(crate) durable_crc: u32,
    /// An unfinished write was cut at `end`.
    pub(crate) is_torn: bool,
}

/// Walks `bytes` from behind the header. At least `durable_min` bytes are known to have been durable.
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
    /// A gap in bytes that were never durable is where an unfinished write begins to fail: nothing
    /// behind it counts.
    fn truncate_torn_write(&mut self) {
        let durable = self.durable;
        let first_torn = self
            .items
            .iter()
            .position(|item| matches!(item, ScanItem::Gap(offset) if *offset >= durable));
        if let Some(index) = first_torn {
            let ScanItem::Gap(offset) = self.items[index] else {
                unreachable!("the position of a gap")
            };
            self.items.truncate(index);
            self.end = offset;
            self.is_torn = true;
            self.chain.last_crc = self.crc_at(offset);
        }
    }

    /// Syncs end at the end of a record; a file that says otherwise has lied about the last one.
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

    /// The checksum of the last record that ends at or below `limit`.
    fn crc_at(&self, limit: usize) -> u32 {
        let crc = self.items.iter().rev().find_map(|item| match item {
            ScanItem::Record(_, record) if record.next_offset <= limit => Some(record.crc),
            _ => None,
        });
        crc.unwrap_or(self.chain.seed)
    }
}

/// The first sound record that starts in `places`.
fn find_next_record(bytes: &[u8], offsets: Range<usize>, seed: u32) -> Option<(usize, Record<'_>)> {
    offsets
        .step_by(RECORD_ALIGNMENT)
        .find_map(|offset| decode_record(bytes, offset, seed).map(|record| (offset, record)))
}

/// Where the zeros begin that `bytes` end in: no record starts there. Most of a segment is such space, and is
/// compared a block at a time.
fn used_len(bytes: &[u8]) -> usize {
    const ZEROS: [u8; 4096] = [0; 4096];
    let blocks = bytes.rchunks(ZEROS.len());
    let zero_bytes: usize =
        blocks.take_while(|block| **block == ZEROS[..block.len()]).map(<[u8]>::len).sum();
    let rest = &bytes[..bytes.len() - zero_bytes];
    rest.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1)
}
