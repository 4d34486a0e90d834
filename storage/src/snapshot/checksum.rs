//! What a block is before it is sealed: payload and checksum.

/// A block with its checksum: large enough for the overhead not to matter, small enough that a
/// chunk's margins cost little to verify.
pub(super) const BLOCK_BYTES: usize = 64 * 1024;
pub(super) const CRC_BYTES: usize = 4;
pub(super) const PAYLOAD_BYTES: usize = BLOCK_BYTES - CRC_BYTES;

pub(super) fn block_crc(block_index: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&block_index.to_be_bytes()), payload)
}

/// Whether an unsealed block's checksum matches.
pub(super) fn has_valid_crc(block_index: u64, block: &[u8]) -> bool {
    let Some((payload, crc)) = block.split_last_chunk::<CRC_BYTES>() else { return false };
    !payload.is_empty() && block_crc(block_index, payload).to_be_bytes() == *crc
}
