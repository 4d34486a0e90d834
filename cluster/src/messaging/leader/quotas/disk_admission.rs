//! Decides which new messages to reject, based on disk usage.
//!
//! As disks fill up, the largest messages are rejected first. Accepted messages are never deleted.
//! This module does no I/O.

/// Disk usage, in percent, from which the maximum message size shrinks as the disk fills.
const HIGH_WATERMARK_PERCENT: u8 = 80;
/// Above the high watermark, a message or file may take 1/64 of the remaining space. With 1 GiB
/// left, photos are still accepted.
const REMAINING_SPACE_DIVISOR: u64 = 64;
/// Messages up to this size, such as a text or a call invitation, are accepted until the disk is
/// almost full.
const SMALL_MESSAGE_BYTES: u64 = 4 * 1024;

/// Returns the disk usage in percent. Returns `None` if the disk size is unknown, or if a
/// `quota_percent` of 100 disables the limits that depend on disk usage.
pub(crate) fn used_percent((free, total): (u64, u64), quota_percent: u8) -> Option<u8> {
    let free_percent = (u128::from(free.min(total)) * 100).checked_div(total.into())?;
    u8::try_from(100 - free_percent).ok().filter(|_| quota_percent < 100)
}

/// Returns the maximum size of a message or file if `free` bytes remain, or `None` if there is
/// enough space for any size.
pub(crate) fn max_bytes(used_percent: u8, free: u64) -> Option<u64> {
    let max_bytes = (free / REMAINING_SPACE_DIVISOR).max(SMALL_MESSAGE_BYTES);
    (used_percent >= HIGH_WATERMARK_PERCENT).then_some(max_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_are_rejected_first() {
        assert_eq!(max_bytes(79, 64 << 20), None);
        assert_eq!(max_bytes(80, 64 << 20), Some(1 << 20));
        assert_eq!(max_bytes(99, 1 << 30), Some(16 << 20));
        assert_eq!(max_bytes(100, 0), Some(SMALL_MESSAGE_BYTES));
    }

    #[test]
    fn unknown_disk_size_or_disabled_quota_has_no_usage() {
        assert_eq!(used_percent((41, 100), 10), Some(59));
        assert_eq!([used_percent((0, 0), 10), used_percent((0, 100), 100)], [None, None]);
    }
}
