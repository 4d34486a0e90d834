//! Builds index files for sealed segments in small steps, and deletes the indexes of deleted or
//! corrupt segments.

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
        segment::segment_path,
        shared::Shared,
    },
};

/// Builds the index files of finished log segments, one at a time, and tracks which segments
/// already have an index file.
pub(crate) struct IndexBuilder {
    disk: Arc<dyn Disk>,
    indexed: BTreeSet<u64>,
    /// Segments that this process does not index, because they are corrupt or writing their index
    /// failed.
    skipped: BTreeSet<u64>,
    current: Option<SegmentCursor>,
}

/// The index builder's position within one segment.
struct SegmentCursor {
    sequence: u64,
    file: Arc<dyn DiskFile>,
    /// Byte offset at which the valid data of this log segment ends.
    limit: u64,
    offset: u64,
    /// The checksum of the last log record read, and the encoder that builds the index file. `None`
    /// until the segment header has been read.
    encoder: Option<(CrcChain, IndexEncoder)>,
}

impl IndexBuilder {
    /// Creates a builder for segment index files. `indexed` lists the log segments that already
    /// have an index file.
    pub(crate) fn new(disk: Arc<dyn Disk>, indexed: BTreeSet<u64>) -> IndexBuilder {
        IndexBuilder { disk, indexed, skipped: BTreeSet::new(), current: None }
    }

    /// Reads about `max_bytes` more bytes of a finished log segment to build its index file.
    /// Returns the number of bytes read, or 0 if no finished segment needs an index.
    pub(crate) fn step(&mut self, shared: &Shared, max_bytes: usize) -> Result<u64, Error> {
        let cursor = match self.current.take() {
            Some(cursor) => Some(cursor),
            None => {
                self.remove_stale_indexes(shared)?;
                self.next_segment(shared)
            }
        };
        let Some(mut cursor) = cursor else { return Ok(0) };
        // Add the segment to `skipped` now, and remove it again only if this step succeeds. If
        // building the segment's index file fails, the segment therefore stays in `skipped` and is
        // not tried again.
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

    /// Returns a read cursor for the oldest finished log segment that still needs an index file.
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

    /// Deletes the index files of log segments that are deleted or corrupt. Without its index, a
    /// corrupt segment is read in full at the next startup.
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
            // Cleanup is best effort, because the next open also deletes temporary files.
            let _ = self.disk.remove(&temp_path);
            io_error("write", &path, source)
        })
    }
}

impl SegmentCursor {
    /// Reads the next part of the log segment and adds its records to the index file. Returns the
    /// number of bytes read. If the segment is corrupt, stops building the index file.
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
                // The next log record is larger than the read limit `max_bytes`. Exceed the limit
                // to read the whole record, because it can only be verified as a whole.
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

    /// Adds the complete log records in `bytes` to the index file. `bytes` was read from the
    /// segment at `self.offset`. Returns the number of bytes consumed.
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
            let record_offset = u32::try_from(self.offset + offset as u64)
                .expect("segments are smaller than 4 GiB");
            if encoder.record(record_offset, &record).is_none() {
                self.encoder = None;
                return 0;
            }
            chain.last_crc = record.crc;
            offset = record.next_offset;
        }
        offset
    }

    /// Stops building the index file of a corrupt segment. The next startup then reads the whole
    /// segment and reports the corruption.
    fn abort(&mut self) {
        self.encoder = None;
        self.offset = self.limit;
    }
}
