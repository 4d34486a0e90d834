//! The chunk file format. The length is big-endian.
//!
//! ```text
//! "HELIOBL" │ u8 version │ u32 length of the chunk │ 32 bytes checksum │ encrypted chunk
//! ```

use super::store::{BlobId, Checksum};

/// Magic bytes at the start of a chunk file.
const MAGIC: [u8; 8] = *b"HELIOBL\x01";
/// Size of the chunk header: magic bytes, length and checksum.
pub(super) const HEADER_BYTES: usize = 8 + 4 + 32;

/// Computes the BLAKE3 hash of the blob id, chunk index and data. Including the id and index
/// detects misplaced chunks.
pub fn checksum(blob: BlobId, index: u32, chunk: &[u8]) -> Checksum {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&blob.0).update(&index.to_be_bytes()).update(chunk);
    *hasher.finalize().as_bytes()
}

/// Encodes the header for a chunk of `length` bytes.
pub(super) fn header(length: usize, checksum: &Checksum) -> [u8; HEADER_BYTES] {
    let length = u32::try_from(length).expect("chunks are limited to MAX_BLOB_CHUNK_BYTES");
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&length.to_be_bytes());
    header[12..].copy_from_slice(checksum);
    header
}

/// Returns the checksum in a chunk header, or `None` if the magic bytes are wrong or the length
/// does not match `file_len`.
pub(super) fn decode_header(header: &[u8; HEADER_BYTES], file_len: u64) -> Option<Checksum> {
    let (magic, rest) = header.split_first_chunk::<8>()?;
    let (length, checksum) = rest.split_first_chunk::<4>()?;
    let length = u64::from(u32::from_be_bytes(*length));
    let is_consistent = *magic == MAGIC && length + HEADER_BYTES as u64 == file_len;
    checksum.try_into().ok().filter(|_| is_consistent)
}

/// Returns `true` if `file` holds the complete, intact chunk for this blob and index.
pub(super) fn is_valid(blob: BlobId, index: u32, file: &[u8]) -> bool {
    let Some((header, chunk)) = file.split_first_chunk() else { return false };
    decode_header(header, file.len() as u64) == Some(checksum(blob, index, chunk))
}
