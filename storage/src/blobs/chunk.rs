//! The bytes of a piece: a header, and what was put.

use super::store::{BlobId, Checksum};

/// What a file begins with.
const MAGIC: [u8; 8] = *b"HELIOBL\x01";
/// Magic, length, checksum.
pub(super) const HEADER_BYTES: usize = 8 + 4 + 32;

/// BLAKE3 over name, index and piece: a piece in another's place is found.
pub fn checksum(blob: BlobId, index: u32, chunk: &[u8]) -> Checksum {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&blob.0).update(&index.to_be_bytes()).update(chunk);
    *hasher.finalize().as_bytes()
}

/// The header of a piece of this length.
pub(super) fn header(length: usize, checksum: &Checksum) -> [u8; HEADER_BYTES] {
    let length = u32::try_from(length).expect("pieces are bounded");
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&length.to_be_bytes());
    header[12..].copy_from_slice(checksum);
    header
}

/// The checksum that the header of a file of `bytes` bytes tells; none where it does not fit.
pub(super) fn decode_header(header: &[u8; HEADER_BYTES], file_len: u64) -> Option<Checksum> {
    let (magic, rest) = header.split_first_chunk::<8>()?;
    let (length, checksum) = rest.split_first_chunk::<4>()?;
    let length = u64::from(u32::from_be_bytes(*length));
    let is_consistent = *magic == MAGIC && length + HEADER_BYTES as u64 == file_len;
    checksum.try_into().ok().filter(|_| is_consistent)
}

/// Whether a file's content is that piece, whole.
pub(super) fn is_valid(blob: BlobId, index: u32, file: &[u8]) -> bool {
    let Some((header, chunk)) = file.split_first_chunk() else { return false };
    decode_header(header, file.len() as u64) == Some(checksum(blob, index, chunk))
}
