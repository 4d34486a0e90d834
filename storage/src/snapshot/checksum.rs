//! Size and checksum of unencrypted snapshot blocks.

/// Size of a block including its checksum. It is large enough to make the overhead negligible, and
/// small enough that verifying partly read blocks is cheap.
pub(super) const BLOCK_BYTES: usize = 64 * 1024;
pub(super) const CRC_BYTES: usize = 4;
pub(super) const PAYLOAD_BYTES: usize = BLOCK_BYTES - CRC_BYTES;

pub(super) fn block_crc(block_index: u64, payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&block_index.to_be_bytes()), payload)
}

/// Returns `true` if an unencrypted block's checksum is valid.
pub(super) fn has_valid_crc(block_index: u64, block: &[u8]) -> bool {
    let Some((payload, crc)) = block.split_last_chunk::<CRC_BYTES>() else { return false };
    !payload.is_empty() && block_crc(block_index, payload).to_be_bytes() == *crc
}
