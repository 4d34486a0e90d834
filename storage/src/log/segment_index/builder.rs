//! Writes the outlines of sealed segments, reading each once, a part at a time; and takes away those
//! whose segment went or turned out unsound.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    sync::Arc,
};

use super::{IndexEncoder, index_path};
use crate::{
    Error,
    error::io_error,
    log::{
        disk::{Disk, DiskFile},
        format::{
            CrcChain, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader, decode_record,
            peek_record_len,
        },
        recovery::replay::segment_path,
        shared::Shared,
    },
};

/// Who has an outline, and which is being written.
pub(crate) struct IndexBuilder {
    disk: Arc<dyn Disk>,
    indexed: BTreeSet<u64>,
    /// Segments that are not outlined by this process: unsound, or the disk did not take theirs.
    skipped: BTreeSet<u64>,
    current: Option<SegmentCursor>,
}

/// The segment being read.
struct SegmentCursor {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    /// How much of it counts.
    limit: u64,
    offset: u64,
    /// None before its header is read.
    encoder: Option<(CrcChain, IndexEncoder)>,
}

impl IndexBuilder {
    /// Nothing is being read; the segments in `outlined` have outlines.
    pub(crate) fn new(disk: Arc<dyn Disk>, indexed: BTreeSet<u64>) -> IndexBuilder {
        IndexBuilder { disk, indexed, skipped: BTreeSet::new(), current: None }
    }

    /// Reads on, about `bytes_max` bytes; answers how many, 0 where every sealed segment has its
    /// outline.
    pub(crate) fn step(&mut self, shared: &Shared, max_bytes: usize) -> Result<u64, Error> {
        let cursor = match self.current.take() {
            Some(cursor) => Some(cursor),
            None => {
                self.remove_stale_indexes(shared)?;
                self.next_segment(shared)
            }
        };
        let Some(mut cursor) = cursor else { return Ok(0) };
        // If it fails below, it is not tried again.
        self.skipped.insert(cursor.sequence);
        let bytes_read = cursor.read(shared, max_bytes)?;
        if cursor.offset < cursor.limit {
            self.skipped.remove(&cursor.sequence);
            self.current = Some(cursor);
        } else if let Some((chain, encoder)) = cursor.encoder {
            let bytes = encoder.finish(cursor.limit, chain.last_crc);
            self.write(shared, cursor.sequence, &bytes)?;
            self.skipped.remove(&cursor.sequence);
            self.indexed.insert(cursor.sequence);
        }
        Ok(bytes_read)
    }

    /// The first sealed segment without an outline.
    fn next_segment(&self, shared: &Shared) -> Option<SegmentCursor> {
        let inner = shared.inner.lock();
        let (active, _) = inner.segments.last_key_value()?;
        let mut sealed = inner.segments.range(..active);
        let needs_index =
            |sequence: &u64| !self.indexed.contains(sequence) && !self.skipped.contains(sequence);
        let (sequence, segment) = sealed.find(|(sequence, _)| needs_index(sequence))?;
        Some(SegmentCursor {
            sequence: *sequence,
            file: Arc::clone(&segment.file),
            limit: segment.bytes,
            offset: 0,
            encoder: None,
        })
    }

    /// Takes away outlines that no segment is left for, or one that is to be read whole next time.
    fn remove_stale_indexes(&mut self, shared: &Shared) -> Result<(), Error> {
        let stale: Vec<u64> = {
            let mut inner = shared.inner.lock();
            self.skipped.append(&mut inner.corrupt_segments);
            let segments = &inner.segments;
            self.skipped.retain(|sequence| segments.contains_key(sequence));
            let indexed = self.indexed.iter().copied();
            let is_valid = |sequence: &u64| {
                segments.contains_key(sequence) && !self.skipped.contains(sequence)
            };
            indexed.filter(|sequence| !is_valid(sequence)).collect()
        };
        for sequence in stale {
            let path = index_path(&shared.config.dir, sequence);
            match self.disk.remove(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(io_error("remove", &path, error));
                }
                _ => self.indexed.remove(&sequence),
            };
        }
        Ok(())
    }

    fn write(&self, shared: &Shared, sequence: u64, bytes: &[u8]) -> Result<(), Error> {
        let path = index_path(&shared.config.dir, sequence);
        let temp_path = path.with_extension("outline.new");
        let write = || -> io::Result<()> {
            let file = self.disk.create(&temp_path, bytes.len() as u64)?;
            file.write_at(bytes, 0)?;
            self.disk.rename(&temp_path, &path)
        };
        write().map_err(|source| {
            // It has no name that counts; the next open would remove it.
            let _ = self.disk.remove(&temp_path);
            io_error("write", &path, source)
        })
    }
}

impl SegmentCursor {
    /// Reads a part; answers how many bytes it read. A segment that is unsound is read no further, and
    /// gets no outline.
    fn read(&mut self, shared: &Shared, max_bytes: usize) -> Result<u64, Error> {
        let mut read = 0;
        let mut read_len = max_bytes.max(SEGMENT_HEADER_BYTES + RECORD_HEADER_BYTES);
        loop {
            let remaining = usize::try_from(self.limit - self.offset).unwrap_or(usize::MAX);
            let mut bytes = vec![0; read_len.min(remaining)];
            match self.file.read_at(&mut bytes, self.offset) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    self.abort();
                    return Ok(read);
                }
                result => result.map_err(|source| {
                    io_error("read", &segment_path(&shared.config.dir, self.sequence), source)
                })?,
            }
            read += bytes.len() as u64;
            let parsed = self.parse(&bytes);
            self.offset += parsed as u64;
            if parsed > 0 {
                return Ok(read);
            }
            match peek_record_len(&bytes, 0) {
                // One record that is larger than a part.
                Some(record_len)
                    if self.encoder.is_some()
                        && (bytes.len() + 1..=remaining).contains(&record_len) =>
                {
                    read_len = record_len;
                }
                _ => {
                    self.abort();
                    return Ok(read);
                }
            }
        }
    }

    /// Takes the records that are whole in `bytes`, which stand at `self.at`; answers where they end.
    fn parse(&mut self, bytes: &[u8]) -> usize {
        let mut offset = 0;
        if self.offset == 0 {
            let header = SegmentHeader::decode(bytes).ok();
            let header = header.filter(|header| header.sequence == self.sequence);
            self.encoder =
                header.map(|header| (CrcChain::new(&header), IndexEncoder::new(&header)));
            offset = SEGMENT_HEADER_BYTES;
        }
        let Some((chain, encoder)) = &mut self.encoder else { return 0 };
        while let Some(record) = decode_record(bytes, offset, chain.seed)
            .filter(|record| record.previous_crc == chain.last_crc)
        {
            let record_offset =
                u32::try_from(self.offset + offset as u64).expect("segments are below 4 GiB");
            if encoder.record(record_offset, &record).is_none() {
                self.encoder = None;
                return 0;
            }
            chain.last_crc = record.crc;
            offset = record.next_offset;
        }
        offset
    }

    /// The segment gets no outline: the next open reads all of it, and says what is wrong.
    fn abort(&mut self) {
        self.encoder = None;
        self.offset = self.limit;
    }
}
