//! Decides which new messages to reject, based on disk usage.
//!
//! As disks fill up, the largest messages are rejected first. Accepted messages are never deleted.
//! This module does no I/O.

use crate::model::MAX_CONTENT_BYTES;

/// Disk usage, in percent, from which the maximum message size shrinks as the disk fills.
const HIGH_WATERMARK_PERCENT: u64 = 80;
/// Messages up to this size, such as a text or a call invitation, are accepted until the disk is
/// almost full.
const SMALL_MESSAGE_BYTES: u64 = 4 * 1024;

/// Returns the disk usage in percent. Returns `None` if the disk size is unknown, or if a
/// `quota_percent` of 100 disables the limits that depend on disk usage.
pub(crate) fn used_percent((free, total): (u64, u64), quota_percent: u8) -> Option<u8> {
    let free_percent = (u128::from(free.min(total)) * 100).checked_div(total.into())?;
    u8::try_from(100 - free_percent).ok().filter(|_| quota_percent < 100)
}

/// Returns the maximum size of a message or file at a disk usage of `used_percent`, or `None` if
/// there is enough space for any size.
pub(crate) fn max_bytes(used_percent: u8) -> Option<u64> {
    let used = u64::from(used_percent);
    let max_bytes = MAX_CONTENT_BYTES as u64 * (100 - used) / (100 - HIGH_WATERMARK_PERCENT);
    (used >= HIGH_WATERMARK_PERCENT).then_some(max_bytes.max(SMALL_MESSAGE_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_are_rejected_first() {
        assert_eq!(
            [79, 80, 90, 100].map(max_bytes),
            [None, Some(1 << 20), Some(1 << 19), Some(SMALL_MESSAGE_BYTES)]
        );
    }

    #[test]
    fn unknown_disk_size_or_disabled_quota_has_no_usage() {
        assert_eq!(used_percent((41, 100), 10), Some(59));
        assert_eq!([used_percent((0, 0), 10), used_percent((0, 100), 100)], [None, None]);
    }
}
