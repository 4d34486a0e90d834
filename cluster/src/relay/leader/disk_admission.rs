//! Decides which new messages to reject, based on disk usage.
//!
//! As disks fill up, messages from newly registered devices and the largest messages are rejected
//! first. Accepted messages are never deleted. This module does no I/O.

use crate::model::MAX_CONTENT_BYTES;

/// Disk usage, in percent, from which messages from newly registered devices are rejected. Above
/// this usage, the maximum message size also shrinks as the disk fills.
const HIGH_WATERMARK_PERCENT: u64 = 80;
/// Messages up to this size, such as a text or a call invitation, are accepted until the disk is
/// almost full.
///
/// Half of the storage quota for newly registered devices is reserved for such small messages. One
/// new device therefore cannot block all other new devices by uploading files.
const SMALL_MESSAGE_BYTES: u64 = 4 * 1024;

/// The size limits that a leader enforces at the current disk usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskAdmission {
    /// Maximum size of a message from a device that registered within the last 24 hours. If `None`,
    /// all messages from such devices are rejected.
    pub(crate) max_new_device_bytes: Option<u64>,
    /// Maximum size of a message content or file from any sender.
    pub(crate) max_bytes: u64,
}

/// Size limits that accept every message. They apply while there is enough disk space.
pub(crate) const UNLIMITED: DiskAdmission =
    DiskAdmission { max_new_device_bytes: Some(u64::MAX), max_bytes: u64::MAX };

/// Returns the disk usage in percent. Returns `None` if the disk size is unknown, or if a
/// `quota_percent` of 100 disables the limits that depend on disk usage.
pub(crate) fn used_percent((free, total): (u64, u64), quota_percent: u8) -> Option<u8> {
    let free_percent = (u128::from(free.min(total)) * 100).checked_div(total.into())?;
    u8::try_from(100 - free_percent).ok().filter(|_| quota_percent < 100)
}

impl DiskAdmission {
    /// Computes the message size limits from the local disk's `free` and `total` bytes, assuming
    /// that all nodes have similar disks.
    ///
    /// `disk_count` is the number of disks over which one copy of the cluster's data is spread, so
    /// the cluster's capacity is `disk_count * total`. Newly registered devices may use
    /// `quota_percent` of this capacity. `new_device_bytes` is the amount that they currently use.
    /// A `quota_percent` of 100 disables all limits.
    pub(crate) fn new(
        (free, total): (u64, u64),
        disk_count: u64,
        new_device_bytes: u64,
        quota_percent: u8,
    ) -> Self {
        let Some(used) = used_percent((free, total), quota_percent).map(u64::from) else {
            return UNLIMITED;
        };
        let quota = (total / 100).saturating_mul(quota_percent.into()).saturating_mul(disk_count);
        let max_bytes = match used {
            0..HIGH_WATERMARK_PERCENT => UNLIMITED.max_bytes,
            _ => MAX_CONTENT_BYTES as u64 * (100 - used) / (100 - HIGH_WATERMARK_PERCENT),
        };
        let max_new_device_bytes = match new_device_bytes {
            _ if used >= HIGH_WATERMARK_PERCENT || new_device_bytes >= quota => None,
            _ if new_device_bytes >= quota / 2 => Some(SMALL_MESSAGE_BYTES),
            _ => UNLIMITED.max_new_device_bytes,
        };
        Self { max_new_device_bytes, max_bytes: max_bytes.max(SMALL_MESSAGE_BYTES) }
    }

    /// Returns `true` if there is enough disk space to accept a message of this size. Stricter
    /// limits apply if the sender is a newly registered device.
    pub(crate) fn admits(self, is_new_device: bool, bytes: u64) -> bool {
        let is_admitted =
            !is_new_device || self.max_new_device_bytes.is_some_and(|max| bytes <= max);
        is_admitted && bytes <= self.max_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn new_devices_and_large_messages_are_rejected_first() {
        let admission = |free: u64, new_device_bytes| {
            DiskAdmission::new((free * GIB, 100 * GIB), 2, new_device_bytes, 10)
        };
        assert_eq!(admission(90, 0), UNLIMITED);
        let used = |free: u64, quota_percent| used_percent((free * GIB, 100 * GIB), quota_percent);
        assert_eq!([used(41, 10), used(40, 10), used(40, 100)], [Some(59), Some(60), None]);
        assert_eq!(
            admission(21, 9 * GIB),
            UNLIMITED,
            "new devices should not be limited at 9 GiB, which is below half of their shared 20 \
             GiB quota"
        );
        for new_device_bytes in [10 * GIB, 19 * GIB] {
            let small_only = admission(21, new_device_bytes);
            assert!(
                small_only.admits(true, SMALL_MESSAGE_BYTES)
                    && !small_only.admits(true, SMALL_MESSAGE_BYTES + 1)
            );
            assert!(small_only.admits(false, GIB));
        }
        assert_eq!(
            admission(90, 20 * GIB),
            DiskAdmission { max_new_device_bytes: None, ..UNLIMITED }
        );
        assert!(
            admission(90, 20 * GIB).admits(false, GIB) && !admission(20, 0).admits(false, GIB),
            "a large file should be accepted only while disk usage is below 80%"
        );
        let full = admission(19, 0);
        assert!(!full.admits(true, 1) && full.admits(false, 900_000));
        assert!(!full.admits(false, 1 << 20));
        assert!(
            admission(10, 0).admits(false, 1 << 19)
                && !admission(10, 0).admits(false, (1 << 19) + 1)
        );
        assert!(
            admission(0, 0).admits(false, SMALL_MESSAGE_BYTES),
            "a small message should be admitted even on a full disk, because a separate check \
             handles low disk space"
        );
    }

    #[test]
    fn unknown_disk_size_or_disabled_quota_rejects_nothing() {
        assert_eq!(DiskAdmission::new((0, 0), 1, GIB, 10), UNLIMITED);
        assert_eq!(DiskAdmission::new((0, GIB), 1, GIB, 100), UNLIMITED);
        assert_eq!(
            DiskAdmission::new((5, 7), 1, GIB, 10).max_new_device_bytes,
            None,
            "a disk of a few bytes should reject new devices"
        );
    }
}
